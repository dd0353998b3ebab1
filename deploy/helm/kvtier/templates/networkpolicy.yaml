{{- if .Values.networkPolicy.enabled }}
{{- if .Values.hostNetwork }}
{{- fail "networkPolicy cannot select pods with hostNetwork; disable it, and use the servers' firewall" }}
{{- end }}
{{- if and .Values.podMonitor.enabled (not .Values.networkPolicy.monitoring) }}
{{- fail "networkPolicy would block podMonitor's scrapes; list Prometheus in networkPolicy.monitoring" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "kvtier.name" . }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "kvtier.labels" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, never-voting-node, voter]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: {{ .Release.Name }}}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [node, never-voting-node, voter, init, rebalance]}
    {{- $clients := .Values.networkPolicy.clients | default list }}
    {{- range .Values.engineNamespaces }}
    {{- $clients = append $clients (dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" .))) }}
    {{- end }}
    {{- /* A rule with an empty list of sources would admit everyone. */}}
    {{- with $clients }}
    - from: {{ toJson . }}
      ports: [{port: 7440}, {port: 7447}]
    {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - from: {{ toJson . }}
      ports: [{port: 7446}]
    {{- end }}
{{- end }}
