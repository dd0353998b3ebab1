"""Checks on a running engine that a hit from kvtier gives the answer that the engine's own cache gives.

`compare` has the method, and is also used by the GPU check. `servers` applies it to vLLM and SGLang over HTTP,
and `command` is `python -m kvtier.check --engine`. None of them imports an engine or calls a node.
"""
