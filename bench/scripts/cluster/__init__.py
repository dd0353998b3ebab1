"""Compares kvtier with its alternatives by the prompt tokens that vLLM computes. See docs/benchmarks.md.

- cases: what is compared, and at which sizes
- workload: the requests of the trace
- tool_loops: generated requests that send replies back
- engine: vLLM's engine core, with a model that stamps blocks and checks every hit
- systems: the caches below the engines
- offloading: the workers of vLLM's own offloading, without a GPU
- nodes: kvtier's nodes
- replay: one run of a case
- child: the process of a run
"""
