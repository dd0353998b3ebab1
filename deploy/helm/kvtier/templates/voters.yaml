{{- $name := include "kvtier.voterName" . }}

{{- /* The votes of a running cluster may leave one kind of pod only once the other kind can take them. */}}
{{- $nodes := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "kvtier.name" .) }}
{{- $readyNodes := dig "status" "numberReady" 0 $nodes | int }}
{{- $nodesVote := not (dig "spec" dict $nodes | toJson | contains "KVTIER_NEVER_VOTE") }}
{{- $readyVoters := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "status" "readyReplicas" 0 | int }}
{{- if and (include "kvtier.onlyVotersVote" .) $nodesVote $readyNodes (lt $readyVoters 3) }}
{{- fail "the GPU servers hold the votes; set voters.gpuServersVote until all three voters are ready" }}
{{- end }}
{{- if and (not .Values.voters.enabled) (not $nodesVote) $readyVoters }}
{{- fail "the voters hold the votes; before you unset voters.enabled, set voters.gpuServersVote and drain them" }}
{{- end }}

{{- if .Values.voters.enabled }}
{{- $voter := dict "isVoter" true "Values" .Values "Release" .Release "Chart" .Chart }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvtier.nodeLabels" $voter | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ $name }}
  # No voter is ready without a quorum, so they must start together. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kvtier.nodeLabels" $voter | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.voters.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.voters.storage }}}
  {{- include "kvtier.podTemplate" $voter }}
---
# The init Job connects here, because a node that never votes cannot create a cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvtier.nodeLabels" $voter | nindent 4 }}
  ports:
    - {name: grpc, port: 7440}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvtier.nodeLabels" $voter | nindent 6 }}
{{- end }}
