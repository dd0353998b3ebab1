{{- $name := include "kvtier.name" . }}
{{- $issuer := .Values.tls.issuerRef }}

{{- if .Values.tls.createCA }}
{{- if $issuer }}
{{- fail "tls.createCA would replace the CA of tls.issuerRef; set only one of the two" }}
{{- end }}
{{- $issuer = dict "kind" "Issuer" "name" (printf "%s-ca" $name) }}

{{- /* cert-manager would overwrite the Secret, and so lock out every client of the existing CA. */}}
{{- with lookup "v1" "Secret" .Release.Namespace .Values.tls.nodeSecret }}
{{- $issuedBy := dig "metadata" "annotations" "cert-manager.io/issuer-name" "" . }}
{{- $issuerKind := dig "metadata" "annotations" "cert-manager.io/issuer-kind" "" . }}
{{- if or (ne $issuedBy $issuer.name) (ne $issuerKind $issuer.kind) }}
{{- fail (printf "tls.createCA would replace the CA of the Secret %s; unset it to keep that CA" .metadata.name) }}
{{- end }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $issuer.name }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $issuer.name }}
  secretName: {{ $issuer.name }}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
  # Ten years. The other Secrets get the renewed CA only at their own renewal, for which they have two years.
  duration: 87600h
  renewBefore: 17520h
  # With the same key, the old and the renewed CA accept each other's certificates.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
---
# Unlike a ClusterIssuer, this signs only the requests of its own namespace.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $issuer.name }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $issuer.name }}}
---
{{- end }}

{{- if $issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  secretName: {{ .Values.tls.nodeSecret }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  uris: ["kvtier://{{ $name }}/node/{{ $name }}"]
  dnsNames: [{{ include "kvtier.host" . }}, {{ $name }}-router.{{ .Release.Namespace }}.svc]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-operator
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  secretName: {{ .Values.tls.operatorSecret }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [digital signature, client auth]
  uris: ["kvtier://{{ $name }}/client/init?role=operator"]
{{- end }}
