{{/*
The pod of a node. .isVoter is set for the StatefulSet, whose pods use nothing of their server. They read the same
configuration as the others, because the leader applies its own tenants and limits to the whole bucket.
*/}}
{{- define "kvtier.podTemplate" }}
{{- $ip := ternary "[$(POD_IP)]" "$(POD_IP)" .Values.ipv6 }}
{{- $restartTriggers := list (include "kvtier.settings" .) .Values.config (empty .Values.tenants) }}
{{- $onGPUServer := not .isVoter }}
  template:
    metadata:
      labels:
        {{- include "kvtier.nodeLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        kubectl.kubernetes.io/default-container: kvtier
        checksum/settings: {{ toJson $restartTriggers | sha256sum }}
        {{- if and $onGPUServer .Values.removeAfterStop }}
        # Only a clean stop leads to a removal. By default, the autoscaler stops no pods on an idle server.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "true"
        {{- end }}
        {{- with and $onGPUServer .Values.secondaryNetworks }}
        {{- if $.Values.hostNetwork }}{{ fail "secondaryNetworks cannot be combined with hostNetwork" }}{{ end }}
        k8s.v1.cni.cncf.io/networks: {{ join "," . | quote }}
        {{- end }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with .Values.objectStore.serviceAccount }}
      serviceAccountName: {{ . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- if and $onGPUServer .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      # Must exceed shutdown-timeout, during which the node flushes dirty pages to disk.
      terminationGracePeriodSeconds: {{ include "kvtier.graceSeconds" . }}
      securityContext: {{ include "kvtier.podSecurity" . }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- if .isVoter }}
      {{- include "kvtier.voterPlacement" . | nindent 6 }}
      topologySpreadConstraints:
        {{- range $key, $action := dict "kubernetes.io/hostname" "DoNotSchedule" "topology.kubernetes.io/zone" "ScheduleAnyway" }}
        - topologyKey: {{ $key }}
          whenUnsatisfiable: {{ $action }}
          maxSkew: 1
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "kvtier.nodeLabels" $ | nindent 14 }}
        {{- end }}
      {{- else }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      affinity: {{ include "kvtier.affinity" . }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if and .Values.gpus.enabled .Values.gpus.runtimeClassName }}
      runtimeClassName: {{ .Values.gpus.runtimeClassName }}
      {{- end }}

      initContainers:
        {{- if .Values.volumePermissions.enabled }}
        - name: volume-permissions
          image: {{ .Values.volumePermissions.image }}
          command: [chown, "{{ include "kvtier.user" . }}:{{ .Values.socket.group | int64 }}"]
          args:
            {{- range include "kvtier.writableMounts" . | fromYamlArray }}
            - {{ .mountPath }}
            {{- end }}
          resources: {{ toJson .Values.helperResources }}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts: {{- include "kvtier.writableMounts" . | nindent 12 }}
        {{- end }}
        {{- with include "kvtier.podMemoryLimit" . }}
        # A pod's memory limit is the largest of its containers' limits, and this container exists only
        # to raise it. A restarted node cannot see that its old RAM tier still counts against the pod.
        - name: pod-memory-limit
          image: {{ include "kvtier.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [version]
          resources: {{ merge (dict "limits" (dict "memory" .)) $.Values.helperResources | toJson }}
          securityContext: {{ include "kvtier.containerSecurity" $ }}
        {{- end }}
      {{- end }}

      containers:
        - name: kvtier
          image: {{ include "kvtier.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          # The settings are variables rather than arguments, so that "kvtier doctor" sees them too.
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: KVTIER_NAME, valueFrom: {fieldRef: {fieldPath: {{ ternary "spec.nodeName" "metadata.name" $onGPUServer -}} }}}
            - {name: KVTIER_CONFIG, value: /etc/kvtier/config/kvtier.yaml}
            - {name: KVTIER_LISTEN, value: "{{ $ip }}:7440"}
            - {name: KVTIER_PEER_LISTEN, value: "{{ $ip }}:7441"}
            - {name: KVTIER_GOSSIP_LISTEN, value: "{{ $ip }}:7442"}
            - {name: KVTIER_METRICS_LISTEN, value: "{{ $ip }}:7446"}
            # A pod chooses its own UID, so a UID grants rights only on this socket, which no other
            # pod can mount. "kubectl exec" uses it too.
            - {name: KVTIER_ADMIN_SOCKET, value: /run/kvtier-admin/admin.sock}
            {{- if .isVoter }}
            - {name: KVTIER_DIRECTORY_ONLY, value: "true"}
            {{- else if or .neverVotes (include "kvtier.onlyVotersVote" .) }}
            - {name: KVTIER_NEVER_VOTE, value: "true"}
            {{- end }}
            {{- with and $onGPUServer .Values.removeAfterStop }}
            - {name: KVTIER_REMOVE_AFTER_STOP, value: {{ quote . }}}
            {{- end }}
            {{- if and $onGPUServer .Values.gpus.enabled }}
            # Requesting nvidia.com/gpu instead would take the GPUs away from the engines.
            - {name: NVIDIA_VISIBLE_DEVICES, value: all}
            - {name: NVIDIA_DRIVER_CAPABILITIES, value: compute}
            {{- end }}
            {{- $aws := dict }}
            {{- if .Values.objectStore.files }}
            {{- $aws = dict "AWS_CONFIG_FILE" "/etc/kvtier/aws/config" "AWS_SHARED_CREDENTIALS_FILE" "/etc/kvtier/aws/credentials" }}
            {{- end }}
            {{- range $name, $value := mergeOverwrite $aws (.Values.objectStore.env | default dict) }}
            - {name: {{ $name }}, value: {{ $value | quote }}}
            {{- end }}
          {{- with .Values.objectStore.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7440}
            - {name: peer, containerPort: 7441}
            - {name: gossip-tcp, containerPort: 7442}
            - {name: gossip-udp, containerPort: 7442, protocol: UDP}
            - {name: metrics, containerPort: 7446}
            - {name: https, containerPort: 7447}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 450  # 15 minutes; a large cluster's directory takes several to load
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          {{- if .isVoter }}
          resources: {{ include "kvtier.resources" . }}
          securityContext: {{ include "kvtier.containerSecurity" . }}
          {{- else }}
          resources: {{ merge (dict "limits" (deepCopy .Values.devices)) (include "kvtier.resources" . | fromJson) | toJson }}
          securityContext: {{ include "kvtier.nodeSecurity" . }}
          {{- end }}
          volumeMounts:
            {{- include "kvtier.writableMounts" . | nindent 12 }}
            - {name: admin, mountPath: /run/kvtier-admin}
            - {name: config, mountPath: /etc/kvtier/config, readOnly: true}
            {{- if .Values.objectStore.keySecret }}
            - {name: store-key, mountPath: /etc/kvtier/store-key, readOnly: true}
            {{- end }}
            - {name: tls, mountPath: /etc/kvtier/tls, readOnly: true}
            - {name: gossip, mountPath: /etc/kvtier/gossip, readOnly: true}
            {{- if .Values.objectStore.files }}
            - {name: aws, mountPath: /etc/kvtier/aws, readOnly: true}
            {{- end }}
            {{- if .Values.tokenSecret }}
            - {name: tokens, mountPath: /etc/kvtier/tokens, readOnly: true}
            {{- end }}

      volumes:
        {{- if .isVoter }}
        - name: sockets
          emptyDir: {}
        {{- else }}
        - name: state
          {{- if .Values.statePath }}
          hostPath: {path: {{ .Values.statePath | quote }}, type: DirectoryOrCreate}
          {{- else }}
          emptyDir: {}
          {{- end }}
        - name: sockets
          hostPath: {path: {{ .Values.socket.path | quote }}, type: DirectoryOrCreate}
        {{- range $i, $path := .Values.disks.paths }}
        # The directory must exist. Creating it would put the cache on the root file system.
        - name: disk-{{ $i }}
          hostPath: {path: {{ $path | quote }}, type: Directory}
        {{- end }}
        {{- end }}
        - name: admin
          emptyDir: {}
        - name: config
          configMap: {name: {{ include "kvtier.name" . }}}
        {{- with .Values.objectStore.keySecret }}
        - name: store-key
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        - name: tls
          secret: {secretName: {{ .Values.tls.nodeSecret }}, defaultMode: 0440}
        - name: gossip
          secret:
            secretName: {{ .Values.tls.gossipKeySecret | default (printf "%s-gossip" (include "kvtier.name" .)) }}
            defaultMode: 0440
        {{- with .Values.objectStore.files }}
        - name: aws
          projected: {sources: {{ toJson . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.tokenSecret }}
        # Optional, so that deleting the Secret revokes its tokens.
        - name: tokens
          secret: {secretName: {{ . }}, defaultMode: 0440, optional: true}
        {{- end }}
{{- end }}
