{{- if .Values.vllmExample.enabled }}
{{- if and .Values.voters.enabled (eq (first .Values.engineNamespaces | toString) .Release.Namespace) }}
{{- fail "with voters, the Service would list vllmExample as a node; put another namespace first in engineNamespaces" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvtier.name" . }}-vllm
  namespace: {{ first .Values.engineNamespaces | required "vllmExample needs engineNamespaces" | quote }}
  labels: {{- include "kvtier.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.vllmExample.replicas | int }}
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
      topologySpreadConstraints:  # a session can move only between servers
        - topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          maxSkew: 1
          labelSelector:
            matchLabels: {{- include "kvtier.labels" . | nindent 14 }}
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
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: KVTIER_ENGINE_URL, value: "http://{{ ternary "[$(POD_IP)]" "$(POD_IP)" .Values.ipv6 }}:8000"}
            {{- if .Values.vllmExample.tlsSecret }}
            - {name: KVTIER_TLS_NAME, value: {{ include "kvtier.host" . }}}
            - {name: KVTIER_TLS_CA, value: /etc/kvtier/tls/ca.crt}
            - {name: KVTIER_TLS_CERT, value: /etc/kvtier/tls/tls.crt}
            - {name: KVTIER_TLS_KEY, value: /etc/kvtier/tls/tls.key}
            {{- end }}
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
            {{- if .Values.vllmExample.tlsSecret }}
            - {name: tls, mountPath: /etc/kvtier/tls, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.vllmExample.tlsSecret }}
        - name: tls
          secret: {secretName: {{ . }}}
        {{- end }}
        - name: kvtier
          persistentVolumeClaim: {claimName: {{ include "kvtier.claim" . }}, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory}
{{- end }}
