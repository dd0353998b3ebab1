# Run "kvtier serve --help" for all settings, and "kvtier doctor --config FILE" to check them.
ram: 4GiB
nvme: 16GiB
