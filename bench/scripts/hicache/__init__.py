"""Compares kvtier's linker with HiCache by the prompt tokens that SGLang computes. See docs/benchmarks.md.

- cases: what is compared, and at which sizes
- workload: the requests
- engine: SGLang's scheduler, with a model that stamps pages and checks every hit
- replay: one run of a case
"""
