{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvtier.name" . }}
  labels:
    {{- include "kvtier.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "kvtier.labels" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, never-voting-node, voter]}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.podMonitor.interval }}
      relabelings:  # use the Kubernetes node name, which is stable when the pod is replaced
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        # Voters move between servers, and may share one.
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component, __meta_kubernetes_pod_name]
          regex: voter;(.+)
          targetLabel: instance
{{- end }}
