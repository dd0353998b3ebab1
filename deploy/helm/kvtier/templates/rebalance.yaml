{{- /*
This CronJob runs "kvtier rebalance plan" and then "kvtier rebalance apply". The image has no shell, so
the first is an init container. Both succeed if there is nothing to move, and during a drain.
*/}}
{{- define "kvtier.rebalanceContainer" -}}
{{- $root := .root -}}
{{- $service := ternary "kvtier.voterName" "kvtier.name" $root.Values.voters.enabled -}}
name: {{ first .args }}
image: {{ include "kvtier.image" $root }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
args:
  - rebalance
  {{- range .args }}
  - {{ quote . }}
  {{- end }}
  - --address={{ include $service $root }}.{{ $root.Release.Namespace }}.svc:7440
  - --tls-name={{ include "kvtier.host" $root }}
  - --tls-ca=/etc/kvtier/tls/ca.crt
  - --tls-cert=/etc/kvtier/tls/tls.crt
  - --tls-key=/etc/kvtier/tls/tls.key
resources: {{ toJson $root.Values.helperResources }}
securityContext: {{ include "kvtier.containerSecurity" $root }}
volumeMounts:
  - {name: tls, mountPath: /etc/kvtier/tls, readOnly: true}
  - {name: plan, mountPath: /run/rebalance}
{{- end }}

{{- if .Values.rebalance.enabled }}
{{- $plan := concat (list "plan" "--file=/run/rebalance/plan.yaml") (.Values.rebalance.planArgs | default list) }}
{{- $apply := concat (list "apply" "/run/rebalance/plan.yaml" "--deadline=20m") (.Values.rebalance.applyArgs | default list) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* A CronJob's name has at most 52 characters. */}}
  name: {{ include "kvtier.name" . | trunc 42 | trimSuffix "-" }}-rebalance
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.rebalance.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A plan soon goes stale, so the next run takes the place of a retry.
      backoffLimit: 0
      # A pod that never starts would otherwise block all later runs.
      activeDeadlineSeconds: 1800
      ttlSecondsAfterFinished: 86400
      template:
        metadata:
          labels:
            # With the nodes' name, their Service would list this pod.
            app.kubernetes.io/name: kvtier-rebalance
            app.kubernetes.io/instance: {{ .Release.Name }}
            app.kubernetes.io/component: rebalance
            {{- with .Values.podLabels }}{{ toYaml . | nindent 12 }}{{ end }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: {{ include "kvtier.podSecurity" . }}
          imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
          {{- if .Values.voters.enabled }}
          {{- include "kvtier.voterPlacement" . | nindent 10 }}
          {{- else }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          tolerations: {{ toJson .Values.tolerations }}
          {{- end }}
          initContainers:
            - {{ include "kvtier.rebalanceContainer" (dict "root" . "args" $plan) | indent 14 | trim }}
          containers:
            - {{ include "kvtier.rebalanceContainer" (dict "root" . "args" $apply) | indent 14 | trim }}
          volumes:
            - name: tls
              secret: {secretName: {{ .Values.tls.operatorSecret }}, defaultMode: 0440}
            - name: plan
              emptyDir: {sizeLimit: 16Mi}
{{- end }}
