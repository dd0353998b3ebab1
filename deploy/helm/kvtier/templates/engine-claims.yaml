{{- /*
Engine pods reach the sockets through a claim, because Pod Security forbids hostPath volumes to them.

A pod that could write to the directory could replace the sockets. File permissions do not prevent
that, since a pod chooses its UID, and neither does the access mode, which the kubelet ignores. The
kubelet does enforce readOnly in the pod's volume, so an admission policy requires it.
*/}}
{{- if .Values.engineNamespaces }}
{{- $claim := include "kvtier.claim" . }}
{{- $prefix := printf "%s.%s" $claim .Release.Namespace }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $prefix }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  variables:
    # An ephemeral volume uses the claim that is named after the pod and the volume.
    - name: volumes
      expression: >-
        object.spec.?volumes.orValue([]).filter(v,
          v.?persistentVolumeClaim.?claimName.orValue('') == '{{ $claim }}' ||
          has(v.ephemeral) && object.metadata.name + '-' + v.name == '{{ $claim }}')
  validations:
    - expression: variables.volumes.all(v, v.?persistentVolumeClaim.?readOnly.orValue(false))
      message: "the claim {{ $claim }} needs readOnly: true in the pod's persistentVolumeClaim"
    # The kubelet creates a missing subPath even in a read-only volume, where it could block a socket.
    - expression: >-
        variables.volumes.all(v, (dyn(object.spec.containers) + object.spec.?initContainers.orValue([])).all(c,
          c.?volumeMounts.orValue([]).all(m, m.name != v.name || !has(m.subPath) && !has(m.subPathExpr))))
      message: "the claim {{ $claim }} must be mounted without a subPath"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $prefix }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  policyName: {{ $prefix }}
  # This covers every namespace, because a claim can outlive its entry in engineNamespaces: a GitOps
  # tool may not prune it, and the namespace's users can annotate it so that Helm keeps it.
  validationActions: [Deny]

{{- range $namespace := .Values.engineNamespaces }}

{{- /* The policy has not seen the pods that were created before it. */}}
{{- range $pod := (lookup "v1" "Pod" $namespace "").items }}
{{- range $pod.spec.volumes }}
{{- if and (eq (dig "persistentVolumeClaim" "claimName" "" .) $claim) (not .persistentVolumeClaim.readOnly) }}
{{- fail (printf "pod %s/%s would get write access to the sockets; delete it first" $namespace $pod.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A volume's path is immutable. Helm would fail only after it had moved the nodes' sockets. */}}
{{- $volume := lookup "v1" "PersistentVolume" "" (printf "%s.%s" $prefix $namespace) }}
{{- if and $volume (ne $volume.spec.hostPath.path $.Values.socket.path) }}
{{- fail (printf "to change socket.path, first delete the claim %s/%s and its volume" $namespace $claim) }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $prefix }}.{{ $namespace }}
  labels: {{- include "kvtier.labels" $ | nindent 4 }}
spec:
  capacity: {storage: 1Mi}
  accessModes: [ReadOnlyMany]
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: {{ $namespace | quote }}, name: {{ $claim }}}
  hostPath: {path: {{ $.Values.socket.path | quote }}, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ $namespace | quote }}
  labels: {{- include "kvtier.labels" $ | nindent 4 }}
spec:
  volumeName: {{ $prefix }}.{{ $namespace }}
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Mi}
{{- end }}
{{- end }}
