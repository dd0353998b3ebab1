# A released chart names its image. Otherwise build one from deploy/Dockerfile and push it to your registry.
image:
  repository: kvtier
  tag: ""  # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []

init:
  # Create the cluster with a Job. It does nothing if a member is running. Disable it before you
  # restore a snapshot.
  enabled: true
  # The number of nodes to wait for. It must not exceed the number of servers that the pods run on.
  # With voters, it is ignored.
  expect: 3

# Three pods that hold the cluster's votes and no pages, so that GPU servers may come and go. Without them,
# the GPU servers vote, and must stay. To add them to a running cluster, see docs/guides/kubernetes.md.
voters:
  enabled: false
  # Let the GPU servers vote too, while you add or remove the voters.
  gpuServersVote: false
  # Each voter's volume. Neither value can change later.
  storage: 32Gi
  storageClassName: ""  # default: the cluster's default class
  # Unless you set it, their memory is derived from ram and disks, for the directory and the bucket's index.
  resources: {}
  # Without either of these two, voters run on the servers that the top-level nodeSelector does not match.
  nodeSelector: {}
  affinity: {}
  tolerations: []

# Remove a GPU server's node from the cluster this long after a clean stop, such as 10m. Set it only if the
# disks end with their server, because purges no longer wait for that node. Empty for never.
removeAfterStop: ""

# A CronJob that evens out the sessions in use, so that new and restarted servers get their share of the
# conversations. It needs tls.operatorSecret. It plans nothing on a balanced cluster or during a drain.
# Use it only behind a proxy that follows /route. llm-d evens out the load itself, and each move pins its
# session for five minutes.
rebalance:
  enabled: false
  schedule: "*/10 * * * *"
  # Flags for "kvtier rebalance plan". With the command's own defaults, the chance of which conversations were active in
  # the last minute would cause moves in most runs.
  planArgs: [--hot-window=10m, --slack=0.25]
  # Further flags for "kvtier rebalance apply", such as [--max-bandwidth=1GiB/s].
  applyArgs: []

# Size of the RAM tier. The default only suits a trial: RAM and disks together must be larger than
# the KV cache in the server's GPUs. A server with 8 GPUs typically gets 512Gi.
ram: 16Gi
# The node's requests and limits. Its CPU request and its memory are derived from ram and disks unless
# you set them; see docs/guides/kubernetes.md.
resources: {}
# Memory limit of the whole pod; by default, twice the node's. After the node restarts, its old
# RAM tier counts against the pod until the last engine has unmapped it. This reserves no memory.
podMemoryLimit: ""

# Resources of the Jobs and of the init containers.
helperResources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {cpu: 500m, memory: 128Mi}

# Spread the RAM tier over the server's NUMA nodes. This adds the capability SYS_NICE, without which
# container runtimes forbid the system call.
numaPlacement: false
# Further capabilities, such as IPC_LOCK. They unlock system calls in the runtime's seccomp profile,
# but the kernel honours them only with runAsRoot.
capabilities: []
# Run the node as root, with only those capabilities and DAC_OVERRIDE. Before you turn this off again,
# give the files in statePath and on the disks back to user 65532.
runAsRoot: false
# Devices to request from device plugins, such as {rdma/hca: 1}.
devices: {}

# Host directory for the node's identity and Raft state. If empty, that state is lost whenever a pod
# is replaced.
statePath: /var/lib/kvtier

disks:
  # Size of the NVMe tier on each disk; at least 16Mi, or 0 to keep pages only in RAM.
  size: 100Gi
  # An empty host directory on each cache disk. Without any, the cache is kept under statePath.
  paths: []

# Bytes per second that a full node may hand to peers instead of evicting them; "0" for none. If
# empty, 1/8 of the speed of its links, and at least 1Gi.
spillBandwidth: ""

# A tier that outlives the nodes; see docs/guides/object-store.md.
objectStore:
  # s3://bucket/prefix, with options such as ?region=eu-west-1. Empty for none.
  url: ""
  # Size limit for the whole cluster.
  size: 1Ti
  # Raise it by one to take the prefix over from another cluster.
  epoch: 1
  # Bytes per second that each node uploads.
  bandwidth: 100Mi
  # "reused" uploads a block after a hit. "written" uploads every block, which extends the capacity.
  upload: reused
  # A Secret whose key store.key holds the encryption keys. Empty for no encryption.
  keySecret: ""
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # An existing ServiceAccount for the nodes that has an IAM role, instead of a Secret.
  serviceAccount: ""
  # Sources of a projected volume at /etc/kvtier/aws, such as [{secret: {name: aws}}]. The files named
  # "credentials" and "config" are AWS's shared files. Credentials there can change without a restart.
  files: []
  # Further variables, such as {AWS_PROFILE: cache, AWS_CA_BUNDLE: /etc/kvtier/aws/ca.crt}.
  env: {}

gpus:
  # Let the node see the server's GPUs, so that it keeps pages on the NUMA node nearest to their
  # engine. This uses no GPU memory, and Kubernetes still assigns the GPUs to engines.
  enabled: false
  # Size of an HBM tier on each GPU, such as 2Gi; "0" for none. vLLM's connector uses it as a prefetch
  # buffer for queued requests. The node then also takes about 0.5 GiB of each GPU for its context,
  # and pins its RAM tier. Engines must leave both free, plus 5% of the GPU's memory.
  hbm: "0"
  runtimeClassName: nvidia

socket:
  # Host directory for the node's Unix sockets. Engine pods must mount it and be in this group.
  path: /run/kvtier
  group: 65532

# Existing namespaces in which engines run. Each gets a claim for the socket directory, named
# kvtier-sockets for a release named kvtier. This needs Kubernetes 1.30.
engineNamespaces: []

tls:
  # Secrets with tls.crt, tls.key and ca.crt, for the nodes and for the Jobs.
  nodeSecret: kvtier-node-tls
  operatorSecret: kvtier-operator-tls
  # Have cert-manager create a CA for this release alone, and create and renew both Secrets.
  createCA: false
  # Or name an issuer of your own. Whoever can use it can act as any tenant, operator or node.
  issuerRef: {}
  # A Secret with the key gossip.key. If empty, the chart generates one on install. Tools that only
  # render the chart, such as Argo CD, would generate a new key each time, so they must set this.
  gossipKeySecret: ""

# Admit only the release's own pods to the nodes' ports, and engineNamespaces to gRPC and the router API.
networkPolicy:
  enabled: false
  # Further sources for gRPC and the router API, such as
  # [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: gateway}}}].
  clients: []
  # Sources that may read the metrics, which cover all tenants and need no credentials.
  monitoring: []

# The most connections to each peer for fetching pages, up to 32; 0 is one per two cores. TLS on one
# connection can keep a core busy.
peerConnections: 0
# Interfaces or subnets over which pages travel, such as [net1, net2] or [10.1.0.0/16]. They need
# hostNetwork or secondaryNetworks. Without any, pages use the pod's IP address.
peerLinks: []
# Use the server's network interfaces. Its ports 7440 to 7442, 7446 and 7447 must be free.
hostNetwork: false
# NetworkAttachmentDefinitions for Multus, which names the pod's interfaces net1, net2 and so on.
secondaryNetworks: []
# Move pages by RDMA, which is neither encrypted nor authenticated. Request the cards in devices. This
# adds IPC_LOCK, which needs runAsRoot unless the container runtime's memlock limit is unlimited.
rdma: false

# Tenants, in the format of the configuration file. They need tokens, because a pod can choose any
# UID. Adding the first tenant or removing the last restarts the pods. After the last is removed, no
# engine is admitted until you set config.no-tenants to true.
tenants: []
# A Secret to mount at /etc/kvtier/tokens, for the tenants' secret-file settings.
tokenSecret: ""

# How long a pod may take to stop; at least 20. The node has 15 seconds less, and at most 10 minutes, to
# transfer its vote, flush dirty pages and finish uploads. Stopping a pod does not drain it.
terminationGracePeriodSeconds: 45

# Additional keys for the configuration file. Changing them restarts the pods.
config: {}

# Host directories belong to root, so an init container changes their owner to the node's user.
volumePermissions:
  enabled: true
  image: docker.io/library/busybox:1.37

podMonitor:
  enabled: false
  interval: 30s
  labels: {}

prometheusRule:
  enabled: false
  labels: {}

# A ConfigMap for Grafana's dashboard sidecar, which finds it by these labels.
grafanaDashboard:
  enabled: false
  labels:
    grafana_dashboard: "1"

ipv6: false  # set if pod IPs are IPv6 addresses
nodeSelector: {}
affinity: {}
tolerations:
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
priorityClassName: ""
podAnnotations: {}
# These three apply to the nodes, the voters and the Jobs. The contexts of the pod and of its kvtier
# containers are merged over the chart's own, such as {seLinuxOptions: {type: spc_t}}. Before you change
# runAsUser, give the files in statePath and on the disks to that user.
podLabels: {}
podSecurityContext: {}
securityContext: {}

# Servers that may vanish at any time, such as spot instances. A second DaemonSet runs their nodes with
# never-vote. nodeSelector, affinity and tolerations apply to both; init.expect counts only the others.
# With voters, this is not needed.
neverVoting:
  # The label that marks those servers, such as karpenter.sh/capacity-type. Empty for none.
  label: ""
  # Its values on those servers, such as [spot].
  values: []

# An example vLLM server, in the first of engineNamespaces. It uses the node on its own machine.
vllmExample:
  enabled: false
  # A vLLM image with the kvtier Python package installed.
  image: ""
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  replicas: 1
  # A Secret in its namespace with tls.crt, tls.key and ca.crt, with which it follows a migrated session.
  tlsSecret: ""
  gpus: 1
  resources:
    requests: {cpu: "1", memory: 8Gi}
    limits: {memory: 16Gi}
  # vLLM's share of each GPU if the node has an HBM tier. By default vLLM would take all memory.
  gpuMemoryUtilization: 0.8
