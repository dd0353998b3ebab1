name: Bug report
description: Something fails, gives wrong results, or does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        **This issue will be public.** Remove tokens, private keys, gossip keys, object store credentials,
        salts and your users' prompts from everything that you paste. If you have found a vulnerability,
        [report it privately](https://github.com/kvtier/kvtier/security/advisories/new) instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Also say what you expected to happen.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Include the commands that start the node and the engine, their settings, and the model's name.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: >
        Paste the output of `kvtier version` and `uname -srm`. If you use an engine, also run
        `pip list | grep -iE 'kvtier|vllm|sglang|torch'` in its environment.
      render: text
    validations:
      required: true
  - type: textarea
    id: deployment
    attributes:
      label: Deployment
      description: How many nodes do you run, on which GPUs, and do they run in Kubernetes, in Docker or directly on the host?
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: >
        Paste the output of `kvtier status`, and of `kvtier health` for a cluster. If the node does not start, run
        `kvtier doctor` with the node's settings. If the engine gets no hits, run `python -m kvtier.check` in the
        engine's environment.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste what the node and the engine logged around the time of the problem.
      render: text
