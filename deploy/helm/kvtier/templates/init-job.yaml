{{- /*
This Job creates the cluster. It cannot be a post-install hook: "helm install --wait" runs hooks only
once the nodes are ready, and the nodes are not ready until the cluster exists.

For the same reason, a ready pod proves that the Job is not needed. Tools that only render the chart
cannot look that up, and always get the Job. It then finds the cluster and does nothing.
*/}}
{{- $nodes := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "kvtier.name" .) }}
{{- if and .Values.init.enabled (not (dig "status" "numberReady" 0 $nodes)) }}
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
        {{- include "kvtier.labels" . | nindent 8 }}
        app.kubernetes.io/component: init
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- include "kvtier.podSecurity" . | nindent 8 }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: init
          image: {{ include "kvtier.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - cluster
            - init
            - --expect={{ .Values.init.expect | int }}
            - --timeout=10m
            - --address={{ include "kvtier.host" . }}:7440
            - --tls-ca=/etc/kvtier/tls/ca.crt
            - --tls-cert=/etc/kvtier/tls/tls.crt
            - --tls-key=/etc/kvtier/tls/tls.key
          resources: {{ toJson .Values.helperResources }}
          securityContext: {{- include "kvtier.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/kvtier/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ .Values.tls.operatorSecret }}, defaultMode: 0440}
{{- end }}
