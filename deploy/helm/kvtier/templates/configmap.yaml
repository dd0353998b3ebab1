{{- $settings := mergeOverwrite (include "kvtier.settings" . | fromYaml) .Values.config }}
{{- with .Values.tenants }}
{{- $_ := set $settings "tenants" . }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvtier.name" . }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
data:
  kvtier.yaml: | {{- toYaml $settings | nindent 4 }}
