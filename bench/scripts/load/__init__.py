"""Measures the time to first token under load, with simulated GPUs, disks and links. See docs/benchmarks.md.

- cases: the simulated hardware, and what is compared
- workload: the clients and their requests
- clock: real or fake time
- gpus: the time that steps and copies take
- engines: what a run needs of an engine
- engine_vllm, engine_sglang: the real schedulers, with GPUs that sleep
- files: vLLM's own offloading with its file tier, on simulated disks
- infinite: the cache that no other can beat
- systems: the caches below the engines
- routers: the choice of an engine for each request
- replay: one run of a case
- report: the tables
- plots: the plot
"""
