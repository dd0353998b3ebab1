"""A model for `sglang_engine.Engine` that stamps every token, window and state, and checks all that a pass reads."""

from __future__ import annotations

import sglang_engine  # isort: split

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from sglang_engine import PAGE_TOKENS, REPLY_TOKEN, WINDOW_TOKENS

WRONG = 1  # no stamp has this value


@dataclass(frozen=True)
class _Row:
    """A request's share of a pass. The scheduler changes its own objects before the pass runs."""

    name: str
    stamps: np.ndarray  # of its tokens, up to the end of the pass
    cached: int  # tokens before the pass
    slots: np.ndarray
    window_slots: np.ndarray | None
    state: int | None
    checkpoint: tuple[int, int] | None  # a slot that gets a copy of the state, and the tokens that it covers


class StampingModel:
    """Becomes an engine's `forward`. A stamp depends on the rank and on all tokens so far, and is a finite number.

    Attributes:
        pages: Two words of each slot of full attention, in the first and the last buffer.
        checked_pages: The pages of prefixes that prefills have checked.
    """

    def __init__(self, engine: sglang_engine.Engine) -> None:
        self._engine = engine
        self.checked_pages = 0
        self._known_stamps: weakref.WeakKeyDictionary[Any, np.ndarray] = weakref.WeakKeyDictionary()
        pool = engine.allocator.get_kvcache()
        full = getattr(pool, "full_kv_pool", pool)
        self.pages = [_words(full.k_buffer[0])[:, 0], _words(full.v_buffer[-1])[:, -1]]
        self._windows = _words(pool.swa_kv_pool.v_buffer[0])[:, -1] if hasattr(pool, "swa_kv_pool") else None
        state = engine.allocator.state
        self._states = _words(state.pool.mamba_cache.temporal[-1])[:, -1] if state is not None else None
        engine.forward = self._launch

    def _launch(self, batch: Any) -> Callable[[], None]:
        rows = [self._row(batch, index) for index in range(len(batch.reqs))]
        is_prefill = batch.forward_mode.is_extend()
        self.checked_pages += sum(row.cached // PAGE_TOKENS for row in rows) if is_prefill else 0

        # A request that resumes from a checkpoint gets its own copy when the pass begins.
        copies = None
        if self._states is not None and is_prefill and batch.mamba_cow_src_indices is not None:
            copies = batch.mamba_cow_dst_indices.tolist(), batch.mamba_cow_src_indices.tolist()

        def run() -> None:
            if copies is not None:
                self._states[copies[0]] = self._states[copies[1]]
            for row in rows:
                self._check(row)
                self._write(row)

        return run

    def _row(self, batch: Any, index: int) -> _Row:
        request, pool = batch.reqs[index], self._engine.scheduler.req_to_token_pool
        is_prefill = batch.forward_mode.is_extend()
        end = int(batch.seq_lens_cpu[index])
        slots = pool.req_to_token[batch.req_pool_indices[index], :end].long()

        window_slots = state = checkpoint = None
        if self._windows is not None:
            window_slots = self._engine.allocator.translate_loc_from_full_to_swa(slots).numpy()
        if self._states is not None:
            state = int(pool.get_mamba_indices(batch.req_pool_indices[index : index + 1]))
            is_tracked = batch.mamba_track_mask
            if is_tracked is not None and index < len(is_tracked) and is_tracked[index]:
                tokens = int(batch.mamba_track_seqlens[index]) if is_prefill else end
                checkpoint = int(batch.mamba_track_indices[index]), tokens // PAGE_TOKENS * PAGE_TOKENS

        cached = batch.prefix_lens[index] if is_prefill else end - 1
        return _Row(request.rid, self._stamps(request)[:end], cached, slots.numpy(), window_slots, state, checkpoint)

    def _stamps(self, request: Any) -> np.ndarray:
        """Return the stamps of a request's prompt and of its whole reply."""
        if request not in self._known_stamps:
            reply = np.full(request.sampling_params.max_new_tokens + 1, REPLY_TOKEN)
            tokens = np.concatenate([request.origin_input_ids, reply])
            sums = np.cumsum(tokens * np.arange(1, len(tokens) + 1)) + self._engine.rank
            self._known_stamps[request] = (sums % 15_991 + 2).astype(np.int16)
        return self._known_stamps[request]

    def _check(self, row: _Row) -> None:
        cached, stamps = row.cached, row.stamps
        for buffer in self.pages:
            assert (buffer[row.slots[:cached]] == stamps[:cached]).all(), f"request {row.name} reads a wrong page"
        if row.window_slots is not None:
            window = slice(max(cached - WINDOW_TOKENS + 1, 0), cached)
            is_right = (self._windows[row.window_slots[window]] == stamps[window]).all()
            assert is_right, f"request {row.name} reads a wrong window"
        if row.state is not None and cached:
            assert self._states[row.state] == stamps[cached - 1], f"request {row.name} reads a wrong state"

    def _write(self, row: _Row) -> None:
        new = row.stamps[row.cached :]
        for buffer in self.pages:
            buffer[row.slots[row.cached :]] = new
        if row.window_slots is not None:
            self._windows[row.window_slots[row.cached :]] = new
        if row.state is not None:
            self._states[row.state] = new[-1]
        if row.checkpoint is not None:
            slot, tokens = row.checkpoint
            self._states[slot] = row.stamps[tokens - 1]


def _words(buffer: torch.Tensor) -> np.ndarray:
    return buffer.view(torch.int16).flatten(1).numpy()
