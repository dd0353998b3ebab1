{{- define "kvtier.name" -}}
{{- ternary .Release.Name (printf "%s-kvtier" .Release.Name) (contains "kvtier" .Release.Name) | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{/* A StatefulSet whose name exceeds 52 characters cannot create pods. */}}
{{- define "kvtier.voterName" -}}
{{ include "kvtier.name" . | trunc 46 | trimSuffix "-" }}-voter
{{- end }}

{{/* The DNS name of the headless Service, through which nodes find their cluster. */}}
{{- define "kvtier.host" -}}
{{ include "kvtier.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Not empty if the GPU servers have no votes. */}}
{{- define "kvtier.onlyVotersVote" -}}
{{ if and .Values.voters.enabled (not .Values.voters.gpuServersVote) }}true{{ end }}
{{- end }}

{{- define "kvtier.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The claim for the socket directory in each engine namespace. */}}
{{- define "kvtier.claim" -}}
{{ include "kvtier.name" . }}-sockets
{{- end }}

{{- define "kvtier.labels" -}}
app.kubernetes.io/name: kvtier
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* In all templates, .neverVotes is set only for the second DaemonSet, and .isVoter for the StatefulSet. */}}
{{- define "kvtier.nodeLabels" -}}
{{ include "kvtier.labels" . }}
app.kubernetes.io/component: {{ if .isVoter }}voter{{ else if .neverVotes }}never-voting-node{{ else }}node{{ end }}
{{- end }}

{{/* The affinity, with each alternative narrowed to one pool, so that no server gets two nodes. */}}
{{- define "kvtier.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- $pool := .Values.neverVoting }}
{{- if ne (empty $pool.label) (empty $pool.values) }}
{{- fail "neverVoting needs both label and values" }}
{{- else if $pool.label }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $inPool := dict "key" $pool.label "operator" (ternary "NotIn" "In" (empty .neverVotes)) "values" $pool.values }}
{{- $terms := dig "nodeAffinity" $required "nodeSelectorTerms" (list dict) $affinity }}
{{- range $terms }}
{{- $_ := set . "matchExpressions" (append (.matchExpressions | default list) $inPool) }}
{{- end }}
{{- $_ := mergeOverwrite $affinity (dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms))) }}
{{- end }}
{{- toJson $affinity }}
{{- end }}

{{/* Where the voters and their init Job run. By default, that is any server that nodeSelector does not match. */}}
{{- define "kvtier.voterPlacement" -}}
{{- $voters := .Values.voters -}}
nodeSelector: {{ toJson ($voters.nodeSelector | default dict) }}
tolerations: {{ toJson ($voters.tolerations | default list) }}
{{- if or $voters.affinity $voters.nodeSelector }}
affinity: {{ toJson ($voters.affinity | default dict) }}
{{- else if .Values.nodeSelector }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        {{- range $key, $value := .Values.nodeSelector }}
        - matchExpressions: [{key: {{ quote $key }}, operator: NotIn, values: [{{ quote $value }}]}]
        {{- end }}
{{- end }}
{{- end }}

{{- define "kvtier.podSecurity" -}}
{{- $context := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 }}
{{- $_ := set $context "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $_ := mergeOverwrite $context (.Values.podSecurityContext | default dict | deepCopy) }}
{{- $groups := append ($context.supplementalGroups | default list) .Values.socket.group }}
{{- set $context "supplementalGroups" $groups | toJson }}
{{- end }}

{{- define "kvtier.containerSecurity" -}}
{{- $given := .Values.securityContext | default dict | deepCopy }}
{{- $context := dict "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- /* The API server refuses a privileged container that forbids escalation. */}}
{{- if not $given.privileged }}
{{- $_ := set $context "allowPrivilegeEscalation" false }}
{{- end }}
{{- mergeOverwrite $context $given | toJson }}
{{- end }}

{{/* The user of the node's container: its own, or else the pod's, or else the image's. */}}
{{- define "kvtier.user" -}}
{{- $user := 65532 }}
{{- range $name := list "kvtier.podSecurity" "kvtier.containerSecurity" }}
{{- $context := include $name $ | fromJson }}
{{- if not (kindIs "invalid" $context.runAsUser) }}
{{- $user = $context.runAsUser }}
{{- end }}
{{- end }}
{{- int64 $user }}
{{- end }}

{{/* The node's security context, which values can widen. */}}
{{- define "kvtier.nodeSecurity" -}}
{{- $context := include "kvtier.containerSecurity" . | fromJson }}
{{- $add := concat (.Values.capabilities | default list) ($context.capabilities.add | default list) }}
{{- if .Values.numaPlacement }}
{{- $add = append $add "SYS_NICE" }}
{{- end }}
{{- if .Values.rdma }}
{{- $add = append $add "IPC_LOCK" }}
{{- end }}
{{- if .Values.runAsRoot }}
{{- $add = append $add "DAC_OVERRIDE" }}
{{- $_ := set (set $context "runAsNonRoot" false) "runAsUser" 0 }}
{{- end }}
{{- with $add }}
{{- $_ := set $context.capabilities "add" (uniq .) }}
{{- end }}
{{- toJson $context }}
{{- end }}

{{/* A size such as 1.5Ti or 7500GB, in MiB. */}}
{{- define "kvtier.mebibytes" -}}
{{- $text := toString . | nospace | lower | trimSuffix "b" }}
{{- $unit := regexFind "[a-z]+$" $text }}
{{- $bytes := trimSuffix $unit $text | float64 }}
{{- range until (get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (trimSuffix "i" $unit) | int) }}
{{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $unit)) }}
{{- end }}
{{- divf $bytes 1048576 | ceil | int64 }}
{{- end }}

{{/*
The node's resources, with defaults for those that are not set. Sizes are in MiB, and follow the node's own
defaults. A claim takes up to 2 KiB while a snapshot is installed. The request covers the claims of 64 nodes
like this one, and the limit all of max-claims. A voter has no tiers, but the same directory, and the same index of
the bucket's packs, which takes up to a quarter of index-memory.
*/}}
{{- define "kvtier.resources" -}}
{{- $settings := mergeOverwrite (include "kvtier.settings" . | fromYaml) .Values.config }}
{{- $size := dict }}
{{- range list "ram" "nvme" "index-memory" "request-memory" }}
{{- $_ := set $size . (get $settings . | include "kvtier.mebibytes" | int64) }}
{{- end }}
{{- $diskCount := ternary 0 (max 1 (len .Values.disks.paths)) (eq $size.nvme 0) }}
{{- $disks := mul $size.nvme $diskCount }}
{{- $index := get $size "index-memory" | default (max 512 (div $size.ram 32) (div $disks 4096)) }}
{{- $presence := div $index 4 }}
{{- $calls := get $size "request-memory" | default (max 128 (div $size.ram 32)) }}
{{- $directory := div (get $settings "max-claims" | default 16777216) 512 }}
{{- $base := add $size.ram $index 1024 (mul 256 $diskCount) }}
{{- $cpus := div $size.ram 65536 | max 2 | min 16 }}
{{- $given := .Values.resources }}
{{- if .isVoter }}
{{- $base = add 1024 (div $index 4) }}
{{- $presence = 0 }}
{{- $cpus = 1 }}
{{- $given = .Values.voters.resources }}
{{- end }}
{{- $request := add $base (min $directory (div (add $size.ram $disks) 64)) }}
{{- $limit := add $base $directory $presence $calls }}

{{- /* If only a limit is set, Kubernetes requests as much. */}}
{{- $given = $given | default dict | deepCopy }}
{{- $derived := dict "requests" dict }}
{{- if not (dig "limits" "cpu" "" $given) }}
{{- $_ := set $derived.requests "cpu" (toString $cpus) }}
{{- end }}
{{- if not (dig "limits" "memory" "" $given) }}
{{- $limit = max $limit (dig "requests" "memory" 0 $given | include "kvtier.mebibytes") }}
{{- $_ := set $derived.requests "memory" (printf "%dMi" $request) }}
{{- $_ := set $derived "limits" (dict "memory" (printf "%dMi" $limit)) }}
{{- end }}
{{- merge $given $derived | toJson }}
{{- end }}

{{/* podMemoryLimit, or else twice the node's memory limit. */}}
{{- define "kvtier.podMemoryLimit" -}}
{{- with (include "kvtier.resources" . | fromJson).limits.memory }}
{{- $unit := regexFind "[A-Za-z]+$" (toString .) }}
{{- $number := trimSuffix $unit (toString .) }}
{{- $.Values.podMemoryLimit | default (printf "%d%s" (mulf $number 2 | ceil | int64) $unit) }}
{{- end }}
{{- end }}

{{/* The configuration file, without the tenants, because changing them must not restart the pods. */}}
{{- define "kvtier.settings" -}}
join: {{ include "kvtier.host" . }}:7441
socket-group: {{ .Values.socket.group | int64 | quote }}
ram: {{ .Values.ram | quote }}
{{- if and .Values.disks.paths (not (regexMatch "[1-9]" (toString .Values.disks.size))) }}
{{- fail "disks.size: 0 disables all disks, but disks.paths is set; remove one of the two" }}
{{- end }}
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
{{- else if ne (toString .Values.gpus.hbm) "0" }}
{{- fail "gpus.hbm needs gpus.enabled" }}
{{- end }}
{{- with toString .Values.spillBandwidth }}
spill-bandwidth: {{ quote . }}
{{- end }}
{{- if .Values.objectStore.url }}
object-store: {{ .Values.objectStore.url | quote }}
object-store-size: {{ .Values.objectStore.size | quote }}
object-store-epoch: {{ .Values.objectStore.epoch | int64 }}
object-store-bandwidth: {{ .Values.objectStore.bandwidth | quote }}
object-store-upload: {{ .Values.objectStore.upload }}
{{- if .Values.objectStore.keySecret }}
object-store-key: /etc/kvtier/store-key/store.key
{{- end }}
{{- end }}
peer-connections: {{ .Values.peerConnections | int64 }}
{{- with .Values.peerLinks }}
peer-links: {{ toJson . }}
{{- end }}
{{- if .Values.rdma }}
{{- if not (and .Values.devices (or .Values.hostNetwork .Values.secondaryNetworks)) }}
{{- fail "rdma needs the cards in devices, and hostNetwork or secondaryNetworks" }}
{{- end }}
rdma: true
{{- end }}
http-listen: "off"
{{- /* Routers connect to the pod's address, and "kubectl port-forward" to its loopback address. */}}
https-listen: ":7447"
log-format: json
shutdown-timeout: {{ sub (include "kvtier.graceSeconds" .) 15 | min 600 }}s
gossip-key: /etc/kvtier/gossip/gossip.key
tls:
  cert: /etc/kvtier/tls/tls.crt
  key: /etc/kvtier/tls/tls.key
  ca: /etc/kvtier/tls/ca.crt
  client-auth: true
{{- end }}

{{/* The pods' grace period. */}}
{{- define "kvtier.graceSeconds" -}}
{{ .Values.terminationGracePeriodSeconds | int64 }}
{{- end }}

{{/* The mounts of the directories that a node writes to. */}}
{{- define "kvtier.writableMounts" -}}
- {name: state, mountPath: /var/lib/kvtier}
- {name: sockets, mountPath: /run/kvtier}
{{- if not .isVoter }}
{{- range $i, $path := .Values.disks.paths }}
- {name: disk-{{ $i }}, mountPath: /disks/{{ $i }}}
{{- end }}
{{- end }}
{{- end }}
