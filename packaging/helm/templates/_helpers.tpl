{{/* The name of the StatefulSet and the client Service. Kubernetes appends 11 characters to it in a label. */}}
{{- define "quorate.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
{{- fail (printf "%s cannot name a Service and a StatefulSet. Set fullnameOverride to at most 52 lowercase letters, digits and hyphens, starting with a letter." $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The domain under which each pod has its DNS name. */}}
{{- define "quorate.domain" -}}
{{ include "quorate.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names of the servers, separated by commas. */}}
{{- define "quorate.nodes" -}}
{{ range until (int .Values.replicas) }}{{ if . }},{{ end }}{{ include "quorate.name" $ }}-{{ . }}{{ end }}
{{- end }}

{{/* Empty with `helm template` and Argo CD. A cluster returns a list object even if the namespace has no Services. */}}
{{- define "quorate.seesCluster" -}}
{{ if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* The number of servers before this upgrade, which `kubectl scale` does not change, or 0 if it is unknown. */}}
{{- define "quorate.installedReplicas" -}}
{{ lookup "v1" "ConfigMap" .Release.Namespace (include "quorate.name" .) | dig "data" dict | len }}
{{- end }}

{{/* The value is missing after `helm upgrade --reuse-values` from a chart that did not have it. */}}
{{- define "quorate.readinessDelay" -}}
{{ hasKey .Values "readinessDelaySeconds" | ternary .Values.readinessDelaySeconds 30 | int }}
{{- end }}

{{- define "quorate.tokenSecret" -}}
{{ .Values.token.existingSecret | default (printf "%s-token" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.passwordSecret" -}}
{{ .Values.rootPassword.existingSecret | default (printf "%s-root" (include "quorate.name" .)) }}
{{- end }}

{{/* Selects the servers' pods. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ include "quorate.name" . | quote }}
app.kubernetes.io/component: server
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ include "quorate.name" . | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The pod settings that the servers and the Job share. */}}
{{- define "quorate.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $.Values $key }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The container settings that the servers and the Job share. */}}
{{- define "quorate.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
{{- end }}
