name: GPU report
description: Send the result of the GPU check, whether it has passed or failed.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: >
        Thank you for running the [GPU check](https://github.com/kvtier/kvtier/blob/main/docs/guides/gpu-check.md).
        **This issue will be public.** `report.json` contains your command line and the logs of failed parts, so
        remove any tokens, credentials and private names first.
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >
        Drag `report.json` into this field. The check writes it to the directory in which you ran `gpu-check/run.sh`.
        If the file is empty, paste your command and the end of its output instead.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: kvtier's version
      description: Give the release that you downloaded, or the output of `git rev-parse HEAD` where you ran `make gpu-check`.
    validations:
      required: true
  - type: textarea
    id: hardware
    attributes:
      label: Hardware
      description: Paste the output of `nvidia-smi`, `nvidia-smi topo -m`, `free -h` and `uname -srm`.
      render: text
    validations:
      required: true
  - type: dropdown
    id: environment
    attributes:
      label: Where did the check run?
      options:
        - Directly on the host
        - In Docker or Podman
        - In Kubernetes
        - Elsewhere
    validations:
      required: true
  - type: textarea
    id: notes
    attributes:
      label: Anything else?
      description: For example, name the cloud's instance type or the container image, and any other work that shared the GPUs.
