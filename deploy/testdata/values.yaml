# Two RAM tiers exceed the memory limit of the guide's values.
ram: 700Mi
socket: {group: 21000}
disks:
  size: 256Mi
  paths: [/mnt/nvme0, /mnt/nvme1]
gpus: {enabled: true, runtimeClassName: ""}
engineNamespaces: [engines, legacy]
vllmExample: {enabled: false}
tokenSecret: tokens
tenants:
  - name: chat
    tokens:
      - secret-file: /etc/kvtier/tokens/chat
config:
  # A busy test machine must not look like a failed node.
  election-timeout: 2s
  peer-timeout: 10s
