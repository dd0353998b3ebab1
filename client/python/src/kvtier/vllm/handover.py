"""The handover of a prompt from a prefill engine to a decode engine."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from kvtier.errors import InvalidError

KEY = "kvtier_handover"  # in kv_transfer_params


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
