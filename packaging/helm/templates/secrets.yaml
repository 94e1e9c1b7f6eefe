{{- /* A generated Secret never changes. Like the volumes that depend on it, it is kept when the release is removed. */}}
{{- $secrets := dict }}
{{- if not .Values.token.existingSecret }}
  {{- $_ := set $secrets "token" (include "quorate.tokenSecret" .) }}
{{- end }}
{{- if and (eq .Values.clients "password") (not .Values.rootPassword.existingSecret) }}
  {{- $_ := set $secrets "password" (include "quorate.passwordSecret" .) }}
{{- end }}
{{- range $key, $name := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{ $key }}: {{ lookup "v1" "Secret" $.Release.Namespace $name | dig "data" $key (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
