"""The Hugging Face transformers integration. See `kvtier.transformers.cache` for usage."""

from kvtier.transformers.cache import Hit, PrefixCache, Stats

__all__ = ["Hit", "PrefixCache", "Stats"]
