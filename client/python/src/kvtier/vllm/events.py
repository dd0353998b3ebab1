"""Reports blocks stored in kvtier as vLLM KV events: medium CPU for memory, STORAGE for the rest.

vLLM publishes and replays these along with its own events. BlockStored is published once every
worker has stored a block. A background poller then tracks its moves between tiers.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any

import msgspec
from vllm.distributed import kv_events
from vllm.v1.core import kv_cache_utils

from kvtier.client import Client
from kvtier.types import Namespace, Tier
from kvtier.vllm.layout import Group, chain_step
from kvtier.vllm.poller import MAX_PUBLISHED, POLL_BATCH, TierPoller

if TYPE_CHECKING:
    from vllm.distributed.kv_events import KVCacheEvent
    from vllm.v1.request import Request

_MAX_PENDING_CHANGES = 65_536  # polling pauses until vLLM collects them
_OWNER = "kvtier"

# (medium, locality) by tier. HBM is reported as CPU because it is not the engine's own GPU cache.
_MEDIA = {
    Tier.HBM: ("CPU", "LOCAL"),
    Tier.RAM: ("CPU", "LOCAL"),
    Tier.NVME: ("STORAGE", "LOCAL"),
    Tier.REMOTE: ("STORAGE", "REMOTE"),
}
_INITIAL_LOCATION = _MEDIA[Tier.RAM]

Location = tuple[str, str]


@dataclass
class _Block:
    """The event fields that describe a block."""

    hash: int | bytes
    parent: int | bytes | None
    tokens: list[int]
    extra: Any
    lora: tuple[int, str] | None
    session: str | None
    location: Location


class EventPublisher:
    """Generates the connector's KV events. Called from vLLM's scheduler thread."""

    def __init__(
        self, client: Client, namespace: Callable[[], Namespace], groups: Sequence[Group], block_size: int
    ) -> None:
        # vLLM keeps few recurrent states, so a router must not expect one for each block.
        self._groups = [group for group in groups if not group.recurrent]

        # The node stores nothing under most hashes inside a page, so an event's block is a whole step.
        self._step = chain_step(groups)
        self._block_size = block_size * self._step
        self._lock = threading.Lock()
        self._published: OrderedDict[bytes, _Block] = OrderedDict()  # least recently polled first
        # (block, old location, new location). None means that the block is not stored.
        self._changes: deque[tuple[_Block, Location | None, Location | None]] = deque()
        self._poller = TierPoller(client, namespace, self._next_batch, self._update_tiers)

    def stored(self, request: Request, first: int, hashes: Sequence[bytes], stored_mask: int) -> None:
        """Queue BlockStored for hashes[i], the request's block first + i, for each bit i set in stored_mask."""
        for offset, block_hash in enumerate(hashes):
            if stored_mask >> offset & 1 and (first + offset + 1) % self._step == 0:
                with self._lock:
                    if block_hash not in self._published:
                        self._publish_locked(block_hash, self._describe_block(request, first + offset))

    def clear(self) -> None:
        """Queue BlockRemoved for all blocks. vLLM does so only if it also clears its own cache."""
        with self._lock:
            self._changes.extend((block, block.location, None) for block in self._published.values())
            self._published.clear()

    def _publish_locked(self, block_hash: bytes, block: _Block) -> None:
        self._published[block_hash] = block
        self._changes.append((block, None, block.location))
        if len(self._published) > MAX_PUBLISHED:
            oldest = self._published.popitem(last=False)[1]
            self._changes.append((oldest, oldest.location, None))

    def _describe_block(self, request: Request, block_idx: int) -> _Block:
        hashes = request.block_hashes
        start = block_idx // self._step * self._block_size
        end = start + self._block_size
        lora = request.lora_request
        extra, _ = kv_cache_utils.generate_block_hash_extra_keys(request, start, end, 0)
        to_event_keys = getattr(kv_cache_utils, "to_event_extra_keys", list)
        return _Block(
            kv_cache_utils.maybe_convert_block_hash(hashes[block_idx]),
            kv_cache_utils.maybe_convert_block_hash(hashes[block_idx - self._step]) if start else None,
            list(request.all_token_ids[start:end]),
            to_event_keys([extra])[0],
            (lora.adapter_id, lora.name) if lora is not None else None,
            getattr(request, "session_id", None),
            _INITIAL_LOCATION,
        )

    def pending(self) -> bool:
        """Return whether events are waiting to be collected."""
        return bool(self._changes)

    def take_events(self) -> list[KVCacheEvent]:
        """Return the events since the last call, merging consecutive blocks.

        A move is reported as a store followed by a removal, so routers never see the block as
        absent.
        """
        with self._lock:
            changes = self._changes
            self._changes = deque()
        events: list[KVCacheEvent] = []
        run: list[_Block] = []
        move: tuple[Location | None, Location | None] = None, None

        # Collect runs of blocks that made the same move, and emit the events of each run.
        for block, source, target in changes:
            breaks_chain = bool(run) and target is not None and not _continues_event(run[-1], block)
            if run and ((source, target) != move or breaks_chain):
                events += self._stored_events(run, move[1]) + self._removed_events(run, move[0])
                run = []
            run.append(block)
            move = source, target
        return events + self._stored_events(run, move[1]) + self._removed_events(run, move[0])

    def _stored_events(self, run: list[_Block], target: Location | None) -> list[KVCacheEvent]:
        if target is None:
            return []
        lora = run[0].lora
        return [
            _make_event(
                kv_events.BlockStored,
                block_hashes=[block.hash for block in run],
                parent_block_hash=run[0].parent,
                token_ids=[token for block in run for token in block.tokens],
                block_size=self._block_size,
                lora_id=lora[0] if lora is not None else None,
                medium=target[0],
                lora_name=lora[1] if lora is not None else None,
                extra_keys=[block.extra for block in run],
                group_idx=group.index,
                kv_cache_spec_kind=group.kind,
                kv_cache_spec_sliding_window=group.window,
                locality=target[1],
                ownership=_OWNER,
                session_id=run[0].session,
            )
            for group in self._groups
        ]

    def _removed_events(self, run: list[_Block], source: Location | None) -> list[KVCacheEvent]:
        if source is None:
            return []
        return [
            _make_event(
                kv_events.BlockRemoved,
                block_hashes=[block.hash for block in run],
                medium=source[0],
                group_idx=group.index,
                locality=source[1],
                ownership=_OWNER,
            )
            for group in self._groups
        ]

    def _next_batch(self) -> list[bytes]:
        """Return the least recently polled blocks, or none while too many changes await collection."""
        with self._lock:
            return list(islice(self._published, POLL_BATCH)) if len(self._changes) < _MAX_PENDING_CHANGES else []

    def _update_tiers(self, hashes: Sequence[bytes], tiers: Sequence[Tier]) -> None:
        """Apply the poller's result: queue a change for each block that has moved or was evicted."""
        with self._lock:
            for block_hash, tier in zip(hashes, tiers, strict=True):
                block = self._published.get(block_hash)
                if block is None:
                    continue

                location = _MEDIA.get(tier)
                if location is None:
                    del self._published[block_hash]
                else:
                    self._published.move_to_end(block_hash)

                if location != block.location:
                    self._changes.append((block, block.location, location))
                    block.location = location or block.location

    def close(self) -> None:
        self._poller.close()


def _continues_event(previous: _Block, block: _Block) -> bool:
    """Return whether block can continue the same BlockStored event as previous."""
    return block.parent == previous.hash and block.lora == previous.lora and block.session == previous.session


def _make_event(kind: type[KVCacheEvent], **fields: Any) -> KVCacheEvent:
    """Build an event from the fields that the installed vLLM supports."""
    known = {field.name for field in msgspec.structs.fields(kind)}
    return kind(**{name: value for name, value in fields.items() if name in known})
