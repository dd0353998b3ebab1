{{- if .Values.grafanaDashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvtier.name" . }}-dashboard
  labels:
    {{- include "kvtier.labels" . | nindent 4 }}
    {{- with .Values.grafanaDashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  kvtier.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
