{{- include "kvtier.daemonSet" . }}
{{- if .Values.neverVoting.label }}
---
{{- include "kvtier.daemonSet" (dict "neverVotes" true "Values" .Values "Release" .Release "Chart" .Chart) }}
{{- end }}

{{- define "kvtier.daemonSet" }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "kvtier.name" . }}{{ if .neverVotes }}-never-voting{{ end }}
  labels: {{- include "kvtier.nodeLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvtier.nodeLabels" . | nindent 6 }}
  # Pods are replaced one at a time. A new pod becomes ready only once the cluster can tolerate the
  # restart of the next pod.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  {{- include "kvtier.podTemplate" . }}
{{- end }}
