apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvtier.name" . }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes discover each other through this Service, so it must list them before they are ready.
  publishNotReadyAddresses: true
  {{- if .Values.voters.enabled }}
  # New voters must see the members on GPU servers, or they would found a second cluster.
  # So only nodes may have these labels.
  selector: {{- include "kvtier.labels" . | nindent 4 }}
  {{- else }}
  selector: {{- include "kvtier.nodeLabels" . | nindent 4 }}
  {{- end }}
  ports:
    - {name: grpc, port: 7440}
    - {name: peer, port: 7441}
    - {name: metrics, port: 7446}
---
# Routers need ready nodes, and an address that outlasts them: nginx resolves a name only when it starts.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvtier.name" . }}-router
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  selector: {{- include "kvtier.nodeLabels" . | nindent 4 }}
  ports:
    - {name: https, port: 7447, targetPort: https}
