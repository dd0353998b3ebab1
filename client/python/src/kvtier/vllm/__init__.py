"""The vLLM integrations: a KV connector (`connector`) and an offloading tier (`offloading`)."""

from typing import Any


def __getattr__(name: str) -> Any:
    # vLLM resolves kvtier.vllm.KvtierConnector. It is imported on demand, so that the plugin
    # in this package does not load it into engines that do not use it.
    if name == "KvtierConnector":
        from kvtier.vllm.connector import KvtierConnector

        return KvtierConnector
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
