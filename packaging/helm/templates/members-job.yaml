{{- /*
Before the number of replicas changes, this Job removes the surplus members while their pods are still running, and lets
members that were removed earlier return. Other upgrades skip the Job, so they also work while the cluster is down. A
rollback always runs it, because Helm renders the hook before the size at the time of the rollback is known.
*/}}
{{- $name := include "quorate.name" . }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" dict | len }}
{{- $resized := and $installed (ne $installed (int .Values.replicas)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ if $resized }}pre-upgrade,{{ end }}pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  # Stop before Helm's default timeout, so that no member is removed after Helm has reported a failure.
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
        app.kubernetes.io/component: members
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          args:
            - member
            - keep
            {{- range until (int .Values.replicas) }}
            - {{ $name }}-{{ . }}
            {{- end }}
            - --yes
            - --etcd-server=https://{{ $name }}-0.{{ include "quorate.domain" . }}:9345
          env:
            - name: QUORATE_ETCD_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ include "quorate.tokenSecret" . | quote }}, key: token}
