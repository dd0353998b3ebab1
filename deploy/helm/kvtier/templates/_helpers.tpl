{{- define "kvtier.name" -}}
{{- ternary .Release.Name (printf "%s-kvtier" .Release.Name) (contains "kvtier" .Release.Name) | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{/* The DNS name of the headless Service, which lists every node. */}}
{{- define "kvtier.host" -}}
{{ include "kvtier.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvtier.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "kvtier.labels" -}}
app.kubernetes.io/name: kvtier
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "kvtier.nodeLabels" -}}
{{ include "kvtier.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "kvtier.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kvtier.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* The configuration file, without the tenants, because changing them must not restart the pods. */}}
{{- define "kvtier.settings" -}}
join: {{ include "kvtier.host" . }}:7441
socket-group: {{ .Values.socket.group | int64 | quote }}
ram: {{ .Values.ram | quote }}
nvme: {{ .Values.disks.size | quote }}
{{- if .Values.disks.paths }}
nvme-dir:
{{- range $i, $path := .Values.disks.paths }}
  - /disks/{{ $i }}
{{- end }}
{{- end }}
{{- if .Values.gpus.enabled }}
device: all
hbm: {{ .Values.gpus.hbm | quote }}
{{- end }}
peer-connections: {{ .Values.peerConnections | int64 }}
http-listen: "off"
https-listen: 127.0.0.1:7447
log-format: json
shutdown-timeout: 30s
gossip-key: /etc/kvtier/gossip/gossip.key
tls:
  cert: /etc/kvtier/tls/tls.crt
  key: /etc/kvtier/tls/tls.key
  ca: /etc/kvtier/tls/ca.crt
  client-auth: true
{{- end }}

{{/* The mounts of the directories that a node writes to. */}}
{{- define "kvtier.writableMounts" -}}
- {name: state, mountPath: /var/lib/kvtier}
- {name: sockets, mountPath: /run/kvtier}
{{- range $i, $path := .Values.disks.paths }}
- {name: disk-{{ $i }}, mountPath: /disks/{{ $i }}}
{{- end }}
{{- end }}
