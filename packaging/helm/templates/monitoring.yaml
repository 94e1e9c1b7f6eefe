{{- $name := include "quorate.name" . }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | fromYaml | merge (deepCopy .Values.monitoring.labels) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
    {{- range list "metrics" "etcd-metrics" }}
    - port: {{ . }}
      # The alerts and the Grafana dashboard group by these labels. A pod's name stays the same when its address changes.
      relabelings:
        - {targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | fromYaml | merge (deepCopy .Values.monitoring.labels) | toYaml | nindent 4 }}
spec:
  {{- $alerts := .Files.Get "alerts.yaml" | required "The chart's alerts.yaml is missing." }}
  {{- /* Without the PodMonitor, the labels are unknown, and a wrong guess would silence every alert. */}}
  {{- $own := and .Values.monitoring.podMonitor (printf `cluster="%s/%s"` .Release.Namespace $name) }}
  {{- with $selector := .Values.monitoring.alertSelector | default $own }}
    {{- $parsed := fromYaml $alerts }}
    {{- range $parsed.groups }}
      {{- range .rules }}
        {{- $marked := regexReplaceAll `\b((quorate|etcd)[_:][\w:]+|ALERTS)\b` .expr "${1}{SELECTOR}" }}
        {{- $_ := set . "expr" ($marked | replace "SELECTOR}{" "SELECTOR, " | replace "SELECTOR" $selector) }}
      {{- end }}
    {{- end }}
    {{- $alerts = toYaml $parsed }}
  {{- end }}
  {{- $alerts | nindent 2 }}
{{- end }}
