"""The handover of a prompt from a prefill engine to a decode engine.

vLLM reports the prefill engine's cached tokens as a response's usage only if the parameters have
do_remote_prefill. NIXL and similar connectors use the same flag to announce transfers of their own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from kvtier.errors import InvalidError

if TYPE_CHECKING:
    from vllm.v1.request import Request

KEY = "kvtier_handover"  # in kv_transfer_params
REMOTE_DECODE = "do_remote_decode"
REMOTE_PREFILL = "do_remote_prefill"
REMOTE_CACHED_TOKENS = "remote_prefill_cached_tokens"

_OWN_NAME = "KvtierConnector"

# Connectors that never return REMOTE_PREFILL.
_CACHE_CONNECTORS = {
    *("OffloadingConnector", "SimpleCPUOffloadConnector", "LMCacheConnectorV1", "LMCacheMPConnector"),
    *("MooncakeStoreConnector", "UMBPStoreConnector", "FlexKVConnectorV1", "HF3FSKVConnector", "ExampleConnector"),
    _OWN_NAME,
}


@dataclass(frozen=True)
class Handover:
    """The blocks that a prefill engine has saved, for which a decode engine should wait.

    The value passes through HTTP clients, so it is only a hint: the decode engine still finds pages
    by its own hashes in its own namespace.
    """

    node: str  # ID of the node to which the prefill engine saves
    namespace: str  # NodeLink.fingerprint of the prefill engine
    blocks: int  # leading blocks that are saved or being saved

    def to_params(self) -> dict[str, Any]:
        return {KEY: asdict(self)}

    @classmethod
    def parse(cls, value: Any) -> Handover:
        """Parse the value that `to_params` stores under KEY. Raises InvalidError if it is malformed."""
        match value:
            case {"node": str(node), "namespace": str(namespace), "blocks": int(blocks)} if (
                node.isalnum() and len(node) <= 64 and blocks >= 0
            ):
                return cls(node, namespace, blocks)
        raise InvalidError(f"request field {KEY} is malformed: pass on the prefill engine's value unchanged")


def connector_names(name: str, extra_config: dict[str, Any] | None) -> Iterator[str]:
    """Yield the name of an engine's connector, or the names of those that it encloses."""
    if name != "MultiConnector":
        yield name
        return
    for inner in (extra_config or {})["connectors"]:
        yield from connector_names(inner["kv_connector"], inner.get("kv_connector_extra_config"))


def may_set_flag(connectors: Sequence[str], params: Any) -> bool:
    """Return whether no other connector returns REMOTE_PREFILL for a request with these parameters.

    If two connectors return the same key, MultiConnector stops the engine.
    """
    is_silent = [name in _CACHE_CONNECTORS or (name.startswith("Nixl") and not params) for name in connectors]
    return len(connectors) == 1 or all(is_silent)


def is_delivered_by_another(connectors: Sequence[str], params: dict[str, Any] | None) -> bool:
    """Return whether a connector that precedes kvtier will deliver a request's prompt. A MultiConnector prefers it."""
    earlier = connectors[: connectors.index(_OWN_NAME)] if _OWN_NAME in connectors else ()
    if not params or _CACHE_CONNECTORS.issuperset(earlier):
        return False

    # With NIXL's bidirectional transfers, a prefill engine also receives the last turn from the decode engine.
    receives_last_turn = params.get(REMOTE_DECODE) and params.get("remote_block_ids")
    return _has_transfer(params) and bool(params.get(REMOTE_PREFILL) or receives_last_turn)


def _has_transfer(params: dict[str, Any]) -> bool:
    """Return whether the parameters describe another connector's transfer."""
    return bool(params.get("remote_engine_id") or params.get("transfer_id"))


def hide_flag(request: Request) -> None:
    """Clear a REMOTE_PREFILL that announces only a handover. NIXL would stop the engine, lacking its own fields.

    vLLM's frontend has already read the flag. The dictionary may belong to the caller, so it is replaced.
    """
    params = request.kv_transfer_params
    if isinstance(params, dict) and KEY in params and params.get(REMOTE_PREFILL):
        request.kv_transfer_params = params | {REMOTE_PREFILL: _has_transfer(params)}
