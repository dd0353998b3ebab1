# Run "kvtier serve --help" for all settings, and "kvtier doctor --config FILE" to check them.

# These sizes let the service start on any machine. A useful cache is larger than the KV cache in the
# server's GPUs: for example, ram: 512GiB, nvme: 7TB and nvme-dir: [/mnt/nvme0/kvtier].
ram: 4GiB
nvme: 16GiB
