"""Finds vLLM's variables and options that count towards the namespace. See _integration/unlisted.py.

vLLM's compile hash would not do. It covers ranks, ports and batch sizes, so it separates replicas, and most
prefill engines from their decode engines.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import vllm
from vllm import envs

from kvtier._integration.unlisted import EngineSource, digest, hardware, without_declared, without_listed
from kvtier.vllm.identity import draft_model

if TYPE_CHECKING:
    from vllm.config import VllmConfig

HARMLESS_FILE = Path(__file__).with_name("harmless.txt")

# Undeclared variables of vLLM and of its models' own code. The many others that it reads configure its libraries.
_UNDECLARED_PREFIXES = ("VLLM_", "FLA_", "INKLING_", "MINIMAX_KVFP4_", "MONO_", "XHS_", "ZAYA_")

# envs.py quotes every variable, in order to declare it.
SOURCE = EngineSource(tuple(vllm.__path__), prefixes=("VLLM_",), skipped=("benchmarks", "collect_env.py", "envs.py"))


def of_worker() -> dict[str, str]:
    """Return digests of what may change the pages that this worker computes, by name.

    The scheduler's environment does not tell, because a worker may run on another machine.
    """
    found: dict[str, Any] = hardware()
    for name, text in without_listed(os.environ.copy(), HARMLESS_FILE).items():
        parse = envs.environment_variables.get(name)
        if parse is None:
            if name.startswith(_UNDECLARED_PREFIXES) and name in SOURCE.variables:
                found[name] = text
            continue

        try:
            value = parse()  # which may read the file that the variable names
            is_default = value == _default(name, parse)
        except Exception:  # vLLM reports an invalid value if it ever needs it
            value, is_default = text, False
        if not is_default or name in SOURCE.variables:
            found[name] = value
    return {name: digest(value) for name, value in found.items()}


def _default(name: str, parse: Callable[[], Any]) -> Any:
    """Return what vLLM reads while a variable is not set. Its declaration does not expose the default."""
    text = os.environ.pop(name)
    try:
        return parse()
    finally:
        os.environ[name] = text


def of_engine(vllm_config: VllmConfig, workers: Sequence[Mapping[str, str]]) -> dict[str, Any]:
    """Return what may change the engine's pages, by name, given each worker's result of `of_worker`."""
    # Equal workers count once, so that engines of different tensor-parallel sizes can still share pages.
    found: dict[str, Any] = {}
    for name in {name for worker in workers for name in worker}:
        by_rank = [worker.get(name) for worker in workers]
        found[name] = by_rank[0] if len(set(by_rank)) == 1 else by_rank

    # vLLM sets this for every engine with NIXL, but it concerns only recurrent states.
    has_states = vllm_config.model_config.is_hybrid or vllm_config.model_config.is_attention_free
    if not has_states:
        found.pop("VLLM_SSM_CONV_STATE_LAYOUT", None)

    # These options select the code of a model.
    for prefix, model in (("", vllm_config.model_config), ("draft_", draft_model(vllm_config))):
        if model is None:
            continue
        if model.code_revision:
            found[f"{prefix}code_revision"] = str(model.code_revision)
        if model.model_impl != "auto":
            found[f"{prefix}model_impl"] = str(model.model_impl)
    return without_declared(found)
