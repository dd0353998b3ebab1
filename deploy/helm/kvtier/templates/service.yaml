apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvtier.name" . }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes discover each other through this Service, so it must list them before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "kvtier.nodeLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7440}
    - {name: peer, port: 7441}
    - {name: metrics, port: 7446}
