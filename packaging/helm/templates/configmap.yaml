{{- /*
Each pod has its own file. A pod that `kubectl scale` adds beyond `replicas` therefore has no configuration and does not
start. Otherwise, it could create a second cluster behind the same Service.

`server` must list every replica. With a shorter list, the listed servers would create an empty cluster after losing
their volumes, although the remaining servers still have the data. A single server has no list, and `bind-address` lets
other servers join it later.
*/}}
{{- $name := include "quorate.name" . }}
{{- $domain := include "quorate.domain" . }}
{{- $ordinals := until (int .Values.replicas) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- range $ordinals }}
  {{ $name }}-{{ . }}.yaml: |
    advertise-host: {{ $name }}-{{ . }}.{{ $domain }}
    {{- if eq (len $ordinals) 1 }}
    bind-address: "::"
    {{- else }}
    server:
    {{- range $ordinals }}
    - https://{{ $name }}-{{ . }}.{{ $domain }}:9345
    {{- end }}
    {{- end }}
    {{- include "quorate.config" $ | nindent 4 }}
  {{- end }}
---
# The Job of a rollback reads this to find out whether the rollback changes the size.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
data:
  nodes: {{ include "quorate.nodes" . | quote }}
