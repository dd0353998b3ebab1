"""Reads the context of a linker call from SGLang's stack frames.

SGLang passes a linker only the keys of the pages to transfer. But the node evicts by a block's
position in its chain, a session lists a chain from its first block, and a purge stops the requests
that began before it. The calling frames have all three. Nothing is modified here, and
without it, pages are still saved once and loaded. The frames also lead to the model's weights.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import Any

from kvtier._integration.logs import log_failure

# SGLang passes no session header to its scheduler, so a proxy sends "X-SGL-Routing-Key: kvtier:SESSION". Other keys
# may stand for a user or a tenant, whose requests do not form one chain.
_SESSION_KEY_PREFIX = "kvtier:"


@dataclass(frozen=True)
class Chain:
    """A call's keys, preceded by those of their prefix."""

    keys: list[str]
    first: int = 0  # index of the call's first key
    session: str = ""  # the request's session_id, or else the session in its routing key
    request: Any = None  # SGLang's Req, if known
    cache: Any = None  # SGLang's UnifiedRadixCache, if known
    node: Any = None  # the tree node that an offload saves, or that a lookup or a load continues

    @property
    def fields(self) -> Any:
        """The "kvtier" field of the request's custom_params, if it has one."""
        params = getattr(getattr(self.request, "sampling_params", None), "custom_params", None)
        return params.get("kvtier") if isinstance(params, dict) else None


def lookup_chain(keys: list[str]) -> Chain:
    """Return the chain of the lookup that SGLang is making."""
    if caller := _wrapper_locals("prefetch"):
        return _after_node(caller, caller["req"].last_node, keys, caller["req"])
    return Chain(keys)


def load_chain(keys: list[str]) -> Chain:
    """Return the chain of the load that SGLang is starting."""
    if caller := _wrapper_locals("_start_prefetch_load"):
        return _after_node(caller, caller["state"].anchor_node_id, keys, caller["state"].req)
    return Chain(keys)


def offload_chain(keys: list[str], session: str | None) -> Chain:
    """Return the chain of the offload that SGLang is starting. keys are the last ones of a tree node."""
    if caller := _wrapper_locals("_offload_node"):
        prefix = _path_keys(caller, caller["node_id"])[: -len(keys)]
        request = _computing_request()
        session = session or _session_of(request)
        return Chain(prefix + keys, len(prefix), session, request, caller["self"].cache, caller["node_id"])
    return Chain(keys)


def inserted_load() -> Chain | None:
    """Return the chain of the load that SGLang is inserting into its tree, or None if it has computed the pages."""
    caller = _locals("unified_cache_linker", "_finish_prefetch")
    if caller is None:
        return None
    state = caller["state"]
    blocks = (len(state.key) - state.device_hit_len) // caller["self"].cache.page_size
    return _after_node(caller, state.anchor_node_id, state.hashes[:blocks], state.req)


def inserting_chain(cache: Any, session: str | None) -> Chain:
    """Return a chain without keys, for the request whose computed pages SGLang is inserting into its tree."""
    request = _computing_request()
    return Chain([], 0, session or _session_of(request), request, cache)


def is_attaching_at_runtime() -> bool:
    """Return whether SGLang is creating a storage backend after it has started to serve."""
    return _locals("scheduler", "attach_hicache_storage_wrapped") is not None


def scheduler() -> Any:
    """Return the scheduler that is creating an adapter, or None outside an engine."""
    found = _locals("scheduler", "__init__") or _locals("scheduler", "attach_hicache_storage_wrapped")
    return found["self"] if found else None


def radix_tree() -> Any:
    """Return the core of the radix tree that SGLang is creating an adapter for, or None if it is not on the stack."""
    building = _locals("registry", "create_unified_radix_cache")
    cache = building["cache"] if building else getattr(scheduler(), "tree_cache", None)
    return getattr(cache, "tree_core", None)


def _after_node(caller: dict[str, Any], node: Any, keys: list[str], request: Any) -> Chain:
    prefix = _path_keys(caller, node)
    return Chain(prefix + keys, len(prefix), _session_of(request), request, caller["self"].cache, node)


def _session_of(request: Any) -> str:
    """Return the session that a request names, or "". As in vLLM, the body overrides the header."""
    if request is None:
        return ""
    if request.session_id:
        return str(request.session_id)

    key: str = request.routing_key or ""
    return key.removeprefix(_SESSION_KEY_PREFIX) if key.startswith(_SESSION_KEY_PREFIX) else ""


def _computing_request() -> Any:
    caller = _locals("unified_radix_cache", "_checkpoint_into_tree")
    return caller["req"] if caller else None


def _path_keys(caller: dict[str, Any], node: Any) -> list[str]:
    """Return the keys from the root of SGLang's radix tree to the end of a node."""
    tree = caller["self"].cache.tree_core
    return [*tree.get_prefix_hash_values(node), *tree.get_hash_values(node)]


def _wrapper_locals(method: str) -> dict[str, Any] | None:
    found = _locals("unified_cache_linker", method)
    if found is None:
        log_failure("finding a page's prefix", f"SGLang's {method} is not the caller, so sessions are not recorded")
    return found


def _locals(module: str, function: str) -> dict[str, Any] | None:
    """Return the variables of the nearest call of a function on this thread's stack."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == function and frame.f_globals["__name__"].endswith(f".{module}"):
            return frame.f_locals
        frame = frame.f_back
    return None
