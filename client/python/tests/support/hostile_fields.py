"""Generates what a hostile API client may send in the request fields that the adapters read."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from typing import Any

FORGERY = "x\nFORGED\rFORGED\u2028FORGED\x1b[2J%s"
ODD_VALUES = [
    *(None, True, False, 0, -1, 1, -(2**63), 2**64 - 1, 1e-320, 0.5, 1e308, math.inf, math.nan),
    *("", "\0", "\ud800", FORGERY, FORGERY * 1000, [], [[]], {}, {FORGERY: {}}),
]

KVTIER_FIELD = {"session": "s", "priority": 100, "ttl": 60, "mirror": True, "migrate_here": True, "store": True}
HINT = {
    "protocol_version": "0.1",
    "message_id": "m",
    "actions": [{"action_type": "cpu.retain", "action_version": "1.0", "payload": {"lease_id": "a", "ttl_s": 600}}],
}


def transfer_params(namespace: str) -> dict[str, Any]:
    """Return valid kv_transfer_params that have every field. namespace is that of the engine's handovers."""
    return {
        "kvtier": KVTIER_FIELD | {"lifetime": 5},
        "kv_hint": HINT,
        "kvtier_handover": {"node": "0a", "namespace": namespace, "blocks": 1},
        "do_remote_decode": True,
        "do_remote_prefill": True,
        "remote_prefill_cached_tokens": 1,
    }


def mutations(valid: Any) -> Iterator[Any]:
    """Yield a JSON value with each of its parts, at any depth, replaced by each odd value or left out."""
    yield from ODD_VALUES
    if isinstance(valid, dict):
        for key, value in valid.items():
            yield {name: other for name, other in valid.items() if name != key}
            yield from (valid | {key: mutated} for mutated in mutations(value))
    elif isinstance(valid, list):
        for index, value in enumerate(valid):
            yield from ([*valid[:index], mutated, *valid[index + 1 :]] for mutated in mutations(value))


def fuzzed(valid: Any, combinations: int = 100) -> list[Any]:
    """Return all `mutations`, followed by a fixed random sample of values that have two."""
    rng = random.Random(0)
    single = list(mutations(valid))
    return single + [rng.choice(list(mutations(rng.choice(single)))) for _ in range(combinations)]


def assert_not_forged(log: str) -> None:
    for line in log.splitlines():
        assert not line.startswith("FORGED")
        assert line.isprintable()
        assert len(line) < 10_000
