{{/*
Refuses an upgrade that would stop a server that the quorum depends on. `checksum` identifies the new pod template.

Kubernetes replaces the pods from the highest ordinal down and waits for each, but ignores both the lower ordinals and
the disruption budget. If the highest pod is down, it is therefore repaired before a working pod stops. That includes a
cluster without a quorum, in which no pod is ready. An unready pod may still vote, for example just after its start.
If the upgrade also shrinks the cluster, only the remaining servers count.
*/}}
{{- define "quorate.checkUpgrade" -}}
{{- $name := include "quorate.name" .root }}
{{- $namespace := .root.Release.Namespace }}
{{- $size := include "quorate.installedReplicas" .root | min .root.Values.replicas | int }}
{{- $installed := lookup "apps/v1" "StatefulSet" $namespace $name | dig "metadata" "annotations" "checksum/pod" "" }}
{{- if and (gt $size 1) (ne $installed .checksum) (not .root.Values.allowQuorumLoss) }}
  {{- $down := list }}
  {{- range until $size }}
    {{- $podName := printf "%s-%d" $name . }}
    {{- $pod := lookup "v1" "Pod" $namespace $podName }}
    {{- $isReady := false }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}
    {{- end }}
    {{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}{{ $down = append $down $podName }}{{ end }}
  {{- end }}
  {{- $first := printf "%s-%d" $name (sub $size 1) }}
  {{- if and (ge (len $down) (div $size 2)) (not (has $first $down)) }}
    {{- fail (printf "This upgrade would restart %s, and the cluster would lose its quorum. Not ready: %s. Repair or wait for those pods first. To see the cause, run: kubectl -n %s describe pod %s. To accept the outage, set allowQuorumLoss=true." $first (join ", " $down) $namespace (first $down)) }}
  {{- end }}
{{- end }}
{{- end }}
