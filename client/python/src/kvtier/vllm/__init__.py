"""The vLLM integrations: a KV connector (`connector`) and an offloading tier (`offloading`)."""

import importlib
from typing import Any

from kvtier.errors import IncompatibleError


def __getattr__(name: str) -> Any:
    # vLLM resolves kvtier.vllm.KvtierConnector. It is imported on demand, so that the plugin
    # in this package does not load it into engines that do not use it.
    if name != "KvtierConnector":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    release = importlib.import_module("kvtier.vllm.release")
    if release.is_tested():
        return importlib.import_module("kvtier.vllm.connector").KvtierConnector
    try:
        return importlib.import_module("kvtier.vllm.untested").KvtierConnector
    except (ImportError, AttributeError) as e:
        reason = release.untested_reason("kvtier.allow_untested_version")
        raise IncompatibleError(f"{reason}; this release cannot even load the connector, so remove it") from e
