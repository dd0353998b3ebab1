"""Measures the time to first token under load, with simulated GPUs, disks and links. See docs/benchmarks.md.

- cases: the simulated hardware, and what is compared
- workload: the clients and their requests
- clock: real or fake time
- engine: vLLM's engine core, with GPUs that sleep
- systems: the caches below the engines
- replay: one run of a case
- report: the tables
- plots: the plots
"""
