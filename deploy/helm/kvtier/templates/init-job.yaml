{{- /*
This Job creates the cluster. It cannot be a post-install hook: "helm install --wait" runs hooks only
once the nodes are ready, and the nodes are not ready until the cluster exists.

For the same reason, a ready pod proves that the Job is not needed. Tools that only render the chart
cannot look that up, and always get the Job. It then finds the cluster and does nothing.
*/}}
{{- $nodes := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "kvtier.name" .) }}
{{- $voters := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvtier.voterName" .) }}
{{- $hasReadyPod := or (dig "status" "numberReady" 0 $nodes) (dig "status" "readyReplicas" 0 $voters) }}
{{- if and .Values.init.enabled (not $hasReadyPod) }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job can be neither changed nor restarted, so each attempt gets a new name.
  name: {{ include "kvtier.name" . }}-init-{{ list .Release.Revision .Chart .Values | toJson | sha256sum | trunc 7 }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template:
    metadata:
      labels:
        # With the nodes' name, the Service would list this pod, and the nodes would wait for it to respond.
        app.kubernetes.io/name: kvtier-init
        app.kubernetes.io/instance: {{ .Release.Name }}
        app.kubernetes.io/component: init
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{ include "kvtier.podSecurity" . }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      {{- if .Values.voters.enabled }}
      {{- include "kvtier.voterPlacement" . | nindent 6 }}
      {{- else }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- end }}
      containers:
        - name: init
          image: {{ include "kvtier.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - cluster
            - init
            {{- if .Values.voters.enabled }}
            - --expect=3
            - --address={{ include "kvtier.voterName" . }}.{{ .Release.Namespace }}.svc:7440
            {{- else }}
            - --expect={{ .Values.init.expect | int }}
            - --address={{ include "kvtier.host" . }}:7440
            {{- end }}
            - --timeout=10m
            - --tls-name={{ include "kvtier.host" . }}
            - --tls-ca=/etc/kvtier/tls/ca.crt
            - --tls-cert=/etc/kvtier/tls/tls.crt
            - --tls-key=/etc/kvtier/tls/tls.key
          resources: {{ toJson .Values.helperResources }}
          securityContext: {{ include "kvtier.containerSecurity" . }}
          volumeMounts:
            - {name: tls, mountPath: /etc/kvtier/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ .Values.tls.operatorSecret }}, defaultMode: 0440}
{{- end }}
