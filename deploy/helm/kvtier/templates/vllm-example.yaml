{{- if .Values.vllmExample.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvtier.name" . }}-vllm
  namespace: {{ first .Values.engineNamespaces | required "vllmExample needs engineNamespaces" | quote }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  strategy: {type: Recreate}  # there may be no GPU for a second pod
  selector:
    matchLabels:
      {{- include "kvtier.labels" . | nindent 6 }}
      app.kubernetes.io/component: vllm
  template:
    metadata:
      labels:
        {{- include "kvtier.labels" . | nindent 8 }}
        app.kubernetes.io/component: vllm
    spec:
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
        supplementalGroups: [{{ .Values.socket.group | int64 }}]
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      affinity: {{ toJson .Values.affinity }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: vllm
          image: {{ required "set vllmExample.image to a vLLM image with the kvtier package" .Values.vllmExample.image }}
          command: [vllm, serve, {{ .Values.vllmExample.model | quote }}]
          args:
            - --tensor-parallel-size={{ .Values.vllmExample.gpus | int }}
            {{- if and .Values.gpus.enabled (ne (toString .Values.gpus.hbm) "0") }}
            - --gpu-memory-utilization={{ .Values.vllmExample.gpuMemoryUtilization }}
            {{- end }}
            - --enable-prompt-tokens-details
            - --prefix-caching-hash-algo=sha256_cbor
            - >-
              --kv-transfer-config={"kv_connector": "KvtierConnector", "kv_connector_module_path": "kvtier.vllm",
              "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
          env:
            - {name: KVTIER_SOCKET, value: /run/kvtier/kvtier.sock}
            # The image may have no account for this user.
            - {name: USER, value: vllm}
            - {name: HOME, value: /tmp}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /health, port: http}
          {{- $gpus := dict "limits" (dict "nvidia.com/gpu" .Values.vllmExample.gpus) }}
          resources: {{ merge $gpus .Values.vllmExample.resources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: kvtier, mountPath: /run/kvtier}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: kvtier
          persistentVolumeClaim: {claimName: {{ include "kvtier.claim" . }}, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory}
{{- end }}
