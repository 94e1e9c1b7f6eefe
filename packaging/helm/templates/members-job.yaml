{{- /*
Before the number of replicas changes, this Job removes the surplus members while their pods are still running, and lets
members that were removed earlier return. Other upgrades skip the Job, so they also work while the cluster is down. A
rollback always runs it, because Helm renders the hook before the size at the time of the rollback is known. If the
size turns out to be unchanged, the Job succeeds even without a server. It still tries to reach one, because a failed
upgrade may already have removed a member.

Without a cluster, the Job is left out, because kubectl would apply it as an ordinary object.
*/}}
{{- if include "quorate.seesCluster" . }}
{{- $name := include "quorate.name" . }}
{{- $installed := include "quorate.installedReplicas" . | int }}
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
            - name: QUORATE_PREVIOUS_NODES
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-members, key: nodes, optional: true}
{{- end }}
