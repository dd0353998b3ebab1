{{- if .Values.tls.issuerRef }}
{{- $name := include "kvtier.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  secretName: {{ .Values.tls.nodeSecret }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  uris: ["kvtier://{{ $name }}/node/{{ $name }}"]
  dnsNames: [{{ include "kvtier.host" . }}]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-operator
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  secretName: {{ .Values.tls.operatorSecret }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [digital signature, client auth]
  uris: ["kvtier://{{ $name }}/client/init?role=operator"]
{{- end }}
