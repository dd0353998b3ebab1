site_name: kvtier
site_description: A tiered KV cache for LLM inference
repo_url: https://github.com/kvtier/kvtier
edit_uri: edit/main/docs/
site_dir: bin/site
exclude_docs: requirements.txt
not_in_nav: adr/0*.md

theme:
  name: material
  font: false
  features:
    - content.action.edit
    - content.code.copy
    - navigation.sections

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - toc:
      permalink: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Overview: index.md
  - Quick start: quickstart.md
  - Run a pilot:
      - 1. Install: guides/install.md
      - 2. One server: guides/run.md
      - 3. A cluster: guides/cluster.md
      - 4. Routing: guides/session-routing.md
      - 5. Kubernetes: guides/kubernetes.md
      - 6. Operations: guides/operations.md
  - Check and troubleshoot:
      - guides/gpu-check.md
      - guides/check-hits.md
      - guides/measure.md
      - troubleshooting.md
  - Engines:
      - guides/vllm.md
      - guides/sglang.md
      - guides/engines.md
      - guides/serving-stacks.md
  - More guides:
      - guides/monitoring.md
      - guides/console.md
      - guides/disks.md
      - guides/networks.md
      - guides/sessions.md
      - guides/hints.md
      - guides/prompt-caching.md
  - For developers:
      - guides/write-a-client.md
      - guides/device-pool.md
      - guides/routers.md
  - Experimental:
      - Object store: guides/object-store.md
      - guides/rdma.md
      - Capacity planner: guides/capacity.md
      - guides/lmcache.md
      - guides/transformers.md
  - Benchmarks:
      - Results: benchmarks.md
      - Methods: benchmark-methods.md
  - Runbooks:
      - runbooks/install.md
      - runbooks/alerts.md
      - runbooks/upgrade.md
      - runbooks/replace-node.md
      - runbooks/lost-quorum.md
      - runbooks/lost-quorum-kubernetes.md
      - runbooks/rotate-certificates.md
      - runbooks/publish.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/maturity.md
      - reference/compatibility.md
      - reference/engines.md
      - reference/formats.md
      - reference/models.md
      - reference/vllm.md
      - reference/sglang.md
      - reference/cluster.md
      - reference/kubernetes.md
      - reference/operations.md
      - reference/prompt-caching.md
      - reference/limits.md
      - reference/platforms.md
      - glossary.md
  - Design:
      - design/architecture.md
      - design/tiering.md
      - design/failures.md
      - design/simulation.md
      - design/locking.md
      - design/vllm-connector.md
      - design/engine-interfaces.md
      - Decision records: adr/index.md
