"""Asks the node to keep prompts for a lifetime, and reports its decisions.

A prompt asks when vLLM admits it, and runs without waiting for the answer. Until it is refused, its saves
offer every block that the node lacks and are retried; see `RequestSaveState.granted_blocks`.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._util.threads import start_pool
from kvtier.errors import NotFoundError
from kvtier.types import Grant, Mode, Tier
from kvtier.vllm import usage
from kvtier.vllm.layout import Group, parts_of
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.saves import RequestSaveState

if TYPE_CHECKING:
    from vllm.v1.request import Request

_MAX_QUEUED = 1024  # calls that wait for the node
_MAX_RECEIPTS = 16_384  # of ended requests, which the middleware may still ask for
_ENDED_SAMPLES = ""  # no request has this ID
_NO_STATE = "neither the node nor the engine has the sliding window or recurrent state at the grant's end"
_EVICTED = "the node has evicted a part of the prompt before it decided on the grant"


def _refused(reason: str) -> Future[Grant]:
    log_failure("granting a lifetime", reason)
    future: Future[Grant] = Future()
    future.set_result(Grant(0, reason, 0))
    return future


@dataclass(eq=False)
class Receipt:
    """The usage of one prompt, which its n samples share. It outlives them."""

    ticket: usage.Ticket
    read_tokens: dict[str, int] = field(default_factory=dict)  # by sample, or _ENDED_SAMPLES
    audited_tokens: int = 0
    tokens: int = 0  # asked for; 0 once the engine knows that it cannot deliver them
    answer: Future[Grant] | None = None  # never an exception

    @property
    def is_pending(self) -> bool:
        return self.answer is not None and not self.answer.done()

    def end_sample(self, request_id: str) -> None:
        """Keep only the fewest reads of the ended samples, because a client can repeat a forged ticket without end."""
        if (tokens := self.read_tokens.pop(request_id, None)) is not None:
            self.read_tokens[_ENDED_SAMPLES] = min(tokens, self.read_tokens.get(_ENDED_SAMPLES, tokens))

    def to_params(self) -> dict[str, Any]:
        """Return the Usage as a dictionary. The receipt must not be pending."""
        lifetime = self.answer.result().lifetime if self.answer is not None and self.tokens else 0.0
        read_tokens = min(self.read_tokens.values(), default=0)  # later samples hit on the first one's blocks
        return asdict(usage.Usage(read_tokens, self.audited_tokens, self.tokens if lifetime else 0, lifetime))


@dataclass
class _Delivery:
    """A grant whose request is running, or whose saves are."""

    receipt: Receipt
    answer: Future[Grant]
    hashes: list[bytes]
    salt: bytes | None
    used_at: float  # when the node last heard of a use


class Grants:
    """One engine's grants. The scheduler thread calls it, and a background thread calls the node in order."""

    def __init__(
        self, link: NodeLink, groups: Sequence[Group], block_tokens: int, max_lifetime: float, metrics: Metrics
    ) -> None:
        self._link = link
        self._groups = groups
        self._block_tokens = block_tokens
        self._max_lifetime = max_lifetime
        self._metrics = metrics
        self._thread = start_pool(1, "kvtier-grants")
        self._queue_slots = threading.Semaphore(_MAX_QUEUED)
        self._running: dict[str, Receipt] = {}  # by ticket, until the first sample ends
        self._ended: OrderedDict[str, Receipt] = OrderedDict()
        self._deliveries: dict[RequestSaveState, _Delivery] = {}

    def open_receipt(self, request: Request, default_lifetime: float) -> Receipt | None:
        """Return a new request's receipt, or None if it has neither a ticket nor a lifetime."""
        extra_args = (request.sampling_params and request.sampling_params.extra_args) or {}
        if (ticket := usage.Ticket.parse(extra_args.get(usage.KEY))) is not None:
            return self._ended.get(ticket.id) or self._running.setdefault(ticket.id, Receipt(ticket))

        if usage.KEY in extra_args:  # the middleware has decided against the default
            default_lifetime = 0
        lifetime = usage.lifetime_param(request.kv_transfer_params)
        if lifetime is None and request.sampling_params:
            lifetime = default_lifetime
        return Receipt(usage.Ticket("", lifetime)) if lifetime else None

    def ask(self, receipt: Receipt, state: RequestSaveState, blocks: int, must_be_stored: int, obstacle: str) -> None:
        """Ask for a request's first blocks, unless obstacle says why the engine could not deliver them.

        must_be_stored is the length of a prefix that the engine cannot save, so the node has to have it.
        """
        lifetime = min(receipt.ticket.lifetime, self._max_lifetime)
        if receipt.answer is not None or not lifetime or not blocks:
            return

        hashes = state.hashes(0, blocks)
        receipt.tokens = blocks * self._block_tokens
        if obstacle:
            receipt.answer = _refused(obstacle)
        else:
            receipt.answer = self._call(hashes, lifetime, must_be_stored, state.request.cache_salt, state.early_pages)
        state.granted_blocks, state.grant = blocks, receipt.answer
        state.owed_states = {group.index for group in self._groups if group.recurrent and must_be_stored < blocks}
        self._deliveries[state] = _Delivery(receipt, receipt.answer, hashes, state.salt, time.monotonic())

    def _call(
        self,
        hashes: list[bytes],
        lifetime: float,
        must_be_stored: int = 0,
        cache_salt: str | None = None,
        early_pages: Sequence[tuple[int, int]] = (),
    ) -> Future[Grant]:
        if not self._queue_slots.acquire(blocking=False):
            return _refused(f"{_MAX_QUEUED} calls are already waiting for the node")

        def run() -> Grant:
            try:
                # A withdrawal leaves the stored blocks granted, so look before asking too.
                client, ns = self._link.client, self._link.namespace()
                if client.lookup(ns, hashes[:must_be_stored], counted=False).usable_blocks < must_be_stored:
                    raise NotFoundError(_NO_STATE)
                grant = client.grant(ns, hashes, lifetime, cache_salt)
                if grant.lifetime and grant.stored_blocks < must_be_stored:
                    client.grant(ns, hashes, 0)
                    raise NotFoundError(_NO_STATE)
                if grant.lifetime and self._has_lost_pages(hashes, early_pages):
                    client.grant(ns, hashes, 0)
                    raise NotFoundError(_EVICTED)
            except Exception as e:
                log_failure("granting a lifetime", e)
                return Grant(0, str(e), 0)
            finally:
                self._queue_slots.release()
            if grant.refusal:
                log_failure("granting a lifetime", f"the node refused it (reason: {grant.refusal})")
            return grant

        return self._thread.submit(run)

    def _has_lost_pages(self, hashes: list[bytes], early_pages: Sequence[tuple[int, int]]) -> bool:
        """Return whether the node lacks one of `RequestSaveState.early_pages` that a hit of hashes reads.

        Saves do not wait for the decision, because they hold GPU blocks. So they can overtake a call that is queued.
        Nothing protects their pages until it arrives, and the engine does not offer them again.
        """
        for group in self._groups:
            first_needed = len(hashes) - group.last_blocks if group.last_blocks else 0
            needed = range(first_needed, len(hashes))
            saved = [block for index, block in early_pages if index == group.index and block in needed]
            if not saved:
                continue

            assert self._link.layout is not None
            parts = parts_of(self._link.layout, [group.index])
            found = self._link.client.lookup(self._link.namespace(), hashes, parts, mode=Mode.SET, counted=False)
            # A peer's copy does not count, because a grant protects only the pages on this node.
            if any(found.tiers[block] in (Tier.NONE, Tier.REMOTE) for block in saved):
                return True
        return False

    def poll(self) -> None:
        """Apply the node's answers and the progress of saves."""
        for state in list(self._deliveries):
            self._advance(state)

    def _advance(self, state: RequestSaveState) -> None:
        delivery = self._deliveries[state]
        grant = delivery.answer.result() if delivery.answer.done() else None
        has_prefilled = state.finished or state.request.num_output_tokens > 1  # saving can begin a token late
        is_incomplete = has_prefilled and (state.next_block_to_save < len(delivery.hashes) or state.owed_states)
        is_faulty = state.fault.block is not None and state.fault.block < len(delivery.hashes)

        if grant is not None and not grant.lifetime:
            self._give_up(state)
        elif state.purged or is_faulty or state.salt != delivery.salt or is_incomplete:
            if state.request.num_output_tokens:  # otherwise it was aborted
                log_failure("granting a lifetime", "the engine cannot store the whole prompt")
            self._give_up(state)
            delivery.answer.add_done_callback(lambda _: self._withdraw(delivery))
        elif not state.granted_blocks:  # a save has failed for good, so the node will count a broken grant
            self._give_up(state)
        elif grant is not None and state.finished and not state.pending_saves:
            del self._deliveries[state]
        elif grant is not None and time.monotonic() > delivery.used_at + grant.lifetime / 3:
            delivery.used_at = time.monotonic()  # a reply can take longer than the lifetime
            self._renew(delivery.hashes)

    def _give_up(self, state: RequestSaveState) -> None:
        receipt = self._deliveries.pop(state).receipt
        self._metrics.add("refused_tokens", receipt.tokens)
        receipt.tokens = state.granted_blocks = 0

    def _withdraw(self, delivery: _Delivery) -> None:
        """Withdraw a grant that has been answered. After a refusal, the call would undo another request's."""
        if delivery.answer.result().lifetime:
            self._call(delivery.hashes, 0)

    def _renew(self, hashes: list[bytes]) -> None:
        def run() -> None:
            try:
                self._link.client.renew_grant(self._link.namespace(), hashes)
            except Exception as e:
                log_failure("renewing a lifetime", e)
            finally:
                self._queue_slots.release()

        if hashes and self._queue_slots.acquire(blocking=False):
            self._thread.submit(run)
        elif hashes:
            log_failure("renewing a lifetime", f"{_MAX_QUEUED} calls are already waiting for the node")

    def finish(self, receipt: Receipt, state: RequestSaveState) -> dict[str, Any]:
        """Restart the lifetime of a request that has ended, and return its part of kv_transfer_params."""
        if state in self._deliveries:
            self._advance(state)
        self._renew(state.hashes(0, receipt.tokens // self._block_tokens))

        receipt.end_sample(state.request.request_id)
        if self._running.pop(receipt.ticket.id, None) is not None:
            self._ended[receipt.ticket.id] = receipt
            if len(self._ended) > _MAX_RECEIPTS:
                self._ended.popitem(last=False)
        return {} if receipt.is_pending else {usage.KEY: receipt.to_params()}

    def usage_of(self, ticket: str) -> Future[dict[str, Any] | None]:
        """Return a ticket's usage once the node has answered, or None if another engine has served it."""
        result: Future[dict[str, Any] | None] = Future()
        receipt = self._running.get(ticket) or self._ended.get(ticket)
        if receipt is None:
            result.set_result(None)
        elif receipt.answer is None:
            result.set_result(receipt.to_params())
        else:
            receipt.answer.add_done_callback(lambda _: result.set_result(receipt.to_params()))
        return result

    def close(self) -> None:
        self._thread.shutdown(wait=False)
