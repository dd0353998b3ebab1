{{- if not .Values.tls.gossipKeySecret }}
{{- $name := printf "%s-gossip" (include "kvtier.name" .) }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
data:
  gossip.key: {{ dig "data" "gossip.key" (randBytes 32 | b64enc) $existing }}
{{- end }}
