{{- if .Values.vllmExample.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvtier.name" . }}-vllm
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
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
            - --prefix-caching-hash-algo=sha256_cbor
            - >-
              --kv-transfer-config={"kv_connector": "KvtierConnector", "kv_connector_module_path": "kvtier.vllm",
              "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
          env:
            - {name: KVTIER_SOCKET, value: /run/kvtier/kvtier.sock}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            limits: {nvidia.com/gpu: {{ .Values.vllmExample.gpus | int }}}
          volumeMounts:
            - {name: kvtier, mountPath: /run/kvtier, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        # Mount the directory rather than the socket, which is replaced when the node restarts.
        - name: kvtier
          hostPath: {path: {{ .Values.socket.path | quote }}, type: DirectoryOrCreate}
        - name: shm
          emptyDir: {medium: Memory}
{{- end }}
