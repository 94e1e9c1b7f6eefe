{{/* The servers' pod template. It never depends on the number of replicas, so scaling restarts no pod. */}}
{{- define "quorate.serverPod" -}}
{{- $name := include "quorate.name" . -}}
metadata:
  labels:
    {{- merge (include "quorate.selector" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 4 }}
  annotations:
    kubectl.kubernetes.io/default-container: quorate
    checksum/config: {{ include "quorate.config" . | sha256sum | quote }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "quorate.pod" . | nindent 2 }}
  terminationGracePeriodSeconds: 90
  affinity:
    {{- if .Values.affinity }}
    {{- toYaml .Values.affinity | nindent 4 }}
    {{- else }}
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        {{- range $topology, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
        - weight: {{ $weight }}
          podAffinityTerm:
            topologyKey: {{ $topology }}
            labelSelector:
              matchLabels:
                {{- include "quorate.selector" $ | nindent 16 }}
        {{- end }}
    {{- end }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- $servers := dict "matchLabels" (include "quorate.selector" $ | fromYaml) }}
    {{- range . }}
    {{- set (deepCopy .) "labelSelector" (dig "labelSelector" $servers .) | list | toYaml | nindent 4 }}
    {{- end }}
  {{- end }}
  containers:
    - name: quorate
      {{- include "quorate.container" . | nindent 6 }}
      env:
        - {name: QUORATE_NODE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: QUORATE_NODE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: QUORATE_CONFIG, value: /etc/quorate/pods/$(QUORATE_NODE_NAME).yaml}
        {{- with include "quorate.goMemoryLimit" . }}
        - {name: GOMEMLIMIT, value: {{ . }}}
        {{- end }}
        {{- with .Values.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.s3.existingSecret }}
      envFrom:
        - secretRef: {name: {{ . | quote }}}
      {{- end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: etcd-metrics, containerPort: 2381}
        - {name: control, containerPort: 9345}
        - {name: metrics, containerPort: 9346}
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        initialDelaySeconds: {{ include "quorate.readinessDelay" . }}
        periodSeconds: 2
        timeoutSeconds: 5
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      lifecycle:
        # Keep serving until the Service has stopped sending new connections to this pod.
        preStop: {sleep: {seconds: 3}}
      volumeMounts:
        - {name: data, mountPath: /var/lib/quorate}
        - {name: config, mountPath: /etc/quorate/pods, readOnly: true}
        - {name: secrets, mountPath: /etc/quorate/secrets, readOnly: true}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: config
      configMap: {name: {{ $name | quote }}}
    - name: secrets
      projected:
        defaultMode: 288 # 0440
        sources:
          - secret:
              name: {{ include "quorate.tokenSecret" . | quote }}
              items: [{key: token, path: token}]
          {{- if eq .Values.clients "password" }}
          - secret:
              name: {{ include "quorate.passwordSecret" . | quote }}
              items: [{key: password, path: root-password}]
          {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/*
Three quarters of the memory limit, which leaves the rest for quorate. Without GOMEMLIMIT, etcd's garbage collector
ignores the limit. The result is empty if there is no limit, or if `env` sets the variable.
*/}}
{{- define "quorate.goMemoryLimit" -}}
{{- $limit := ((.Values.resources).limits).memory | default 0 | toString }}
{{- $unit := regexFind "[A-Za-z]*$" $limit }}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 }}
{{- $mebibytes := divf (mulf (trimSuffix $unit $limit) (get $units $unit) 0.75) $units.Mi | int64 }}
{{- range .Values.env }}
  {{- if eq .name "GOMEMLIMIT" }}{{ $mebibytes = 0 }}{{ end }}
{{- end }}
{{- with $mebibytes }}{{ . }}MiB{{ end }}
{{- end }}
