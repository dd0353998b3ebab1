ram: 64Mi
socket: {group: 21000}
disks:
  size: 64Mi
  paths: [/mnt/nvme0, /mnt/nvme1]
tokenSecret: tokens
tenants:
  - name: chat
    tokens:
      - secret-file: /etc/kvtier/tokens/chat
config:
  # A busy test machine must not look like a failed node.
  election-timeout: 2s
  peer-timeout: 10s
