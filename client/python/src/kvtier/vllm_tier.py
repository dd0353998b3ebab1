"""The module path to use in vLLM's offloading configuration. See `kvtier.vllm.offloading`."""

from kvtier.vllm.offloading import KvtierTier, OffloadingConnector

__all__ = ["KvtierTier", "OffloadingConnector"]
