{{- $name := include "quorate.name" . }}
{{- $pod := include "quorate.serverPod" . }}
{{- $checksum := fromYaml $pod | toJson | sha256sum }}
{{- include "quorate.checkUpgrade" (dict "root" . "checksum" $checksum) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
  annotations:
    checksum/pod: {{ $checksum | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No pod can become ready before a majority of the pods is running.
  podManagementPolicy: Parallel
  # DNS can return a replaced pod's old address for 30 seconds. If a rolling update went on sooner, two new pods could
  # not reach each other, and the cluster would have no quorum while the third pod is replaced. By default, the
  # readiness probe's delay covers that time, because evictions ignore minReadySeconds.
  minReadySeconds: {{ include "quorate.readinessDelay" . | sub 30 | max 0 }}
  # With `whenScaled: Delete`, scaling to zero would delete all data.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.size }}}
