"""Measures the time to first token under load, with simulated GPUs, disks and links. See docs/benchmarks.md.

- cases: the simulated hardware, and what is compared
- workload: the clients and their requests
- clock: real or fake time
- gpus: the time that steps and copies take
- engines: what a run needs of an engine
- engine_vllm, engine_sglang: the real schedulers, with GPUs that sleep
- offloading: the worker of vLLM's own offloading
- systems: the caches below the engines
- replay: one run of a case
- report: the tables
- plots: the plots
"""
