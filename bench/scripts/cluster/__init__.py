"""Compares kvtier with its peers by the prompt tokens that vLLM computes. See docs/benchmarks.md.

- cases: what is compared, and at which sizes
- workload: the requests
- engine: vLLM's engine core, with a model that stamps blocks and checks every hit
- systems: the caches below the engines
- nodes: kvtier's nodes
- replay: one run of a case
- child: the process of a run
"""
