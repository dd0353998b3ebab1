"""Variants of `sglang_engine.Engine` that run other paths of SGLang's scheduler. Each needs its own process."""

from __future__ import annotations

import sglang_engine  # isort: split

import dataclasses
import random
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from sglang.srt.disaggregation import prefill
from sglang.srt.disaggregation.base.conn import KVPoll
from sglang.srt.disaggregation.fake import conn
from sglang.srt.managers.scheduler_components.dp_attn import SchedulerDPAttnAdapter
from sglang.srt.mem_cache import allocation
from sglang_recipes import MTP
from sglang_stamps import StampingModel

_DRAFT_TOKENS = 4  # as in MTP


class _SlowSender(conn.FakeKVSender):
    """Stands in for the connection to a decode engine. The handshake and each transfer take up to 12 steps."""

    step = 0  # of the engine

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._rng = random.Random(self.bootstrap_room)
        self._ready_at = self.step + self._rng.choice((0, 0, 3, 12))
        self._pages: int | None = None
        self._sent = 0

    def init(self, pages: int, aux_index: Any = None) -> None:
        self._pages = pages

    def send(self, indices: Any, *_: Any, **__: Any) -> None:
        self._sent += len(indices)
        self._ready_at = self.step + self._rng.choice((0, 3, 12))

    def poll(self) -> Any:
        is_ready = self.step >= self._ready_at
        if self.conclude_state is not None:
            return self.conclude_state
        if self._pages is None:
            return KVPoll.WaitingForInput if is_ready else KVPoll.Bootstrapping
        if not self._sent:
            return KVPoll.WaitingForInput
        return KVPoll.Success if is_ready and self._sent >= self._pages else KVPoll.Transferring


class PrefillEngine(sglang_engine.Engine):
    """Runs SGLang's loops for a prefill engine. Every request ends with its first token."""

    hands_over = True

    def __init__(self, path: str, flags: Sequence[str]) -> None:
        kv_class = prefill.get_kv_class
        conn.FakeKVManager.deferred_bootstrap = None
        prefill.get_kv_class = lambda _, kind: (
            _SlowSender if kind.name == "SENDER" else kv_class(prefill.TransferBackend.FAKE, kind)
        )
        super().__init__(path, [*flags, "--disaggregation-mode", "prefill"])

        scheduler = self.scheduler
        poll_transfers = scheduler.process_disagg_prefill_transfer_queue

        def end_iteration(*args: Any, **options: Any) -> Any:
            scheduler.gracefully_exit = True
            return poll_transfers(*args, **options)

        scheduler.process_disagg_prefill_transfer_queue = end_iteration
        scheduler.event_loop_overlap = scheduler.event_loop_overlap_disagg_prefill
        scheduler.event_loop_normal = scheduler.event_loop_normal_disagg_prefill

    def _receive(self, **_: Any) -> list[Any]:
        """Unlike the other loops, these would return in the middle of an iteration if told so here."""
        inputs, self.inputs = self.inputs, []
        return inputs

    def _arrivals(self) -> Any:
        return self.scheduler.disagg_prefill_bootstrap_queue.queue

    def submit(self, tokens: Sequence[int], custom_params: Any = None, reply: int = 1, **fields: Any) -> Any:
        peer = {"bootstrap_host": "decode", "bootstrap_port": 1, "bootstrap_room": self._requests + 1}
        return super().submit(tokens, custom_params, 1, **peer, **fields)

    def step(self, settle: bool = True) -> None:
        _SlowSender.step += 1
        super().step(settle)


class DraftEngine(sglang_engine.Engine):
    """Runs EAGLE's decode steps, each of which accepts one to four tokens of a request.

    Attributes:
        accepted: Those numbers, for the latest decode step.
    """

    def __init__(self, path: str, flags: Sequence[str]) -> None:
        allocation.assign_req_to_token_pool_func = _assign_slots
        self.accepted: list[int] = []
        self._rng = random.Random(0)
        super().__init__(path, [*flags, *MTP.split(), "--speculative-draft-model-path", path])

    def _run_batch(self, batch: Any) -> Any:
        if not batch.forward_mode.is_decode():
            return super()._run_batch(batch)

        self.accepted = [self._rng.randint(1, _DRAFT_TOKENS) for _ in batch.reqs]
        batch.seq_lens = batch.seq_lens + torch.tensor(self.accepted)
        batch.seq_lens_cpu = batch.seq_lens.clone()
        result = super()._run_batch(batch)
        result.next_token_ids = result.next_token_ids.repeat(_DRAFT_TOKENS)
        result.accept_lens = torch.tensor(self.accepted)
        result.speculative_num_draft_tokens = result.speculative_output_stride = _DRAFT_TOKENS
        return result


def _assign_slots(rows: Any, table: Any, starts: Any, ends: Any, slots: Any, _: int) -> None:
    """Replaces the kernel that writes a step's slots to the requests' rows."""
    for index, piece in enumerate(slots.split((ends - starts).tolist())):
        table[rows[index], starts[index] : ends[index]] = piece.to(table.dtype)


class DraftModel(StampingModel):
    """The model of a DraftEngine."""

    _engine: DraftEngine

    def _row(self, batch: Any, index: int) -> Any:
        row = super()._row(batch, index)
        if batch.forward_mode.is_extend():
            return row
        return dataclasses.replace(row, cached=row.cached + 1 - self._engine.accepted[index])

    def _stamps(self, request: Any) -> np.ndarray:
        """The last steps, which overlap, may accept more tokens than the request wants."""
        request.sampling_params.max_new_tokens += 3 * _DRAFT_TOKENS
        try:
            return super()._stamps(request)
        finally:
            request.sampling_params.max_new_tokens -= 3 * _DRAFT_TOKENS


class AttentionGroup(sglang_engine.Engine):
    """One of two groups of DP attention, with one rank each. They step together, through SGLang's own gather.

    Attributes:
        group: Its number. Its `rank` is 0, because the groups share their pages.
    """

    def __init__(self, path: str, flags: Sequence[str]) -> None:
        gather = SchedulerDPAttnAdapter.maybe_prepare_mlp_sync_batch
        super().__init__(path, [*flags, "--attn-dp-size", "2"])
        SchedulerDPAttnAdapter.maybe_prepare_mlp_sync_batch = gather

        runner = self.scheduler.tp_worker.model_runner
        runner.prefill_cuda_graph_runner = runner.decode_cuda_graph_runner = None
        self.group, self.rank = self.rank, 0
        self._is_done = False
        self._are_all_done = torch.zeros(1)

    def step(self, settle: bool = True) -> None:
        super().step(settle)
        self._are_all_done.fill_(self._is_done)
        torch.distributed.all_reduce(self._are_all_done, torch.distributed.ReduceOp.MIN, self.scheduler.tp_cpu_group)

    def wait_for_other_groups(self, step: Callable[[], None]) -> None:
        """Call step until all groups have got here, and once more to end the last pass."""
        self._is_done = True
        while not self._are_all_done.item():
            step()
        step()
