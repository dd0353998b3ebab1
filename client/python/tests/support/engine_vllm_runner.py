"""A simulated worker that treats its KV cache as vLLM's GPU model runner does, and a second connector for it.

Unlike `SimulatedWorker`, it tracks each request's position itself. So it can accept draft tokens under asynchronous
scheduling, keep a recurrent state per draft token, and export a state from inside a prefill's step.

The oracle is independent of the connector: a token's entry is a function of its prefix, its layer and its rank.
"""

from __future__ import annotations

import copy
import itertools
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from engine_vllm_child import BLOCK
from engine_vllm_sim import SimulatedWorker, WrongPageError, _extend_digest
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.outputs import DraftTokenIds

from kvtier.vllm.messages import StepPlan

NAN_WORD = 0x7FC00000  # what a request writes once it has overflowed
STALE_NAN_WORD = NAN_WORD + 1  # fills for memory that nothing has written
STALE_WORD = 0x3F812345
_REJECTED_DIGEST = 0xBAD
_CHECK_INTERVAL = 8  # a request's attention entries are checked in its first step, and then once in so many


def _mix(*values: object) -> int:
    return zlib.crc32(repr(values).encode())


@dataclass
class _Progress:
    """Where a request is since its last admission. The scheduler's count includes drafts that may be rejected."""

    computed: int
    state_index: int  # in a recurrent group's block table, of the state after `computed` tokens
    steps: int = 0


@dataclass(frozen=True)
class _Span:
    """The tokens of one request in one step. The last `drafts` are draft tokens, of which `accepted` are right."""

    start: int
    end: int
    drafts: int
    accepted: int

    @property
    def valid_end(self) -> int:
        return self.end - self.drafts + self.accepted


@dataclass(frozen=True)
class _Memory:
    """One layer's KV cache on one rank."""

    words: np.ndarray  # by block, head, token and word
    pattern: np.ndarray  # by head and word; it tells the layers and ranks apart
    context_ranks: int  # that take turns to hold the tokens

    def entries(self, digests: Sequence[int]) -> np.ndarray:
        """Return the right entry for each digest, by token, head and word. The words are finite floats."""
        return (np.array(digests, np.uint32)[:, None, None] ^ self.pattern) & 0x807BFBFB | 0x3F800000


class RunnerWorker(SimulatedWorker):
    """One rank.

    Attributes:
        hits: By request, the tokens that were cached at its first step.
        accepted_drafts: The draft tokens that were right.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.hits: dict[str, int] = {}
        self.accepted_drafts = 0
        self._progress: dict[str, _Progress] = {}
        self._samples: dict[str, int] = {}
        self._nan_from: dict[str, int] = {}

    def _connect(self, cache: Any) -> None:
        super()._connect(cache)
        for child in getattr(self.connector, "_connectors", ()):
            if isinstance(child, SecondConnector):
                child.fill = self._fill

    def expect(self, request: str, sample: int, nan_from: int | None) -> None:
        """Choose a request's reply, and the token from which one of its layers computes NaN."""
        self._samples[request] = sample
        if nan_from is not None:
            self._nan_from[request] = nan_from

    def overwrite(self, word: int) -> None:
        self._nan_from.clear()
        for memory in self.placements.values():
            memory.words[:] = word

    def _place(self, name: str, spec: Any) -> _Memory:
        words = self.caches[name].view(torch.int32).numpy().view(np.uint32)
        is_replicated = self.layers[name].kind in ("mla", "indexer")
        rng = np.random.default_rng(_mix(name, 0 if is_replicated else self.shard))
        pattern = rng.integers(1 << 32, size=words[0, :, 0].shape, dtype=np.uint32)
        context_ranks = self.config.parallel_config.decode_context_parallel_size if spec.dcp_sharded else 1
        return _Memory(words, pattern, context_ranks)

    def receive(self, step: Any) -> Any:
        if step.kv_connector_metadata != StepPlan():  # most are empty, and copying is slow
            step = copy.copy(step)
            step.kv_connector_metadata = copy.deepcopy(step.kv_connector_metadata)
        for request in step.preempted_req_ids or ():
            self._progress.pop(request, None)
        return step

    def propose(self) -> Any:
        """Return placeholders. `_forward` decides how many of them count as right."""
        return DraftTokenIds(self._decoding, [[1] * self.config.num_speculative_tokens for _ in self._decoding])

    def _forward(self, step: Any, request: str) -> list[int]:
        sequence = self.sequences[request]
        digests = sequence.digests
        self.hits.setdefault(request, sequence.computed)
        progress = self._progress.setdefault(request, _Progress(sequence.computed, (sequence.computed - 1) // BLOCK))

        # Drafts in a request's first step are only padding.
        drafts = len(step.scheduled_spec_decode_tokens.get(request, ()))
        accepted = _mix(digests[-1]) % (drafts + 1) if progress.steps else 0
        span = _Span(progress.computed, progress.computed + step.num_scheduled_tokens[request], drafts, accepted)
        self.accepted_drafts += accepted

        known_tokens = len(digests)
        sampled = []
        for _ in range(accepted + 1 if span.end >= known_tokens else 0):
            sampled.append(_mix(self._samples[request], digests[-1]) % 500)
            digests.append(_extend_digest(digests[-1], sampled[-1]))

        progress.state_index = self._run_layers(step, request, span, known_tokens)
        progress.computed = span.valid_end
        progress.steps += 1
        return sampled

    def _run_layers(self, step: Any, request: str, span: _Span, known_tokens: int) -> int:
        """Check what each layer reads, and write its new entries. Returns the request's next state_index."""
        sequence = self.sequences[request]
        progress = self._progress[request]
        next_state_index = 0
        for index, (group, table) in enumerate(zip(self.groups, sequence.tables, strict=True)):
            for name in group.specs:
                layer = self.layers[name]
                words = self.placements[name].words
                lookahead = int(layer.is_draft)
                digests = sequence.digests[lookahead : span.valid_end + lookahead]
                right = self.placements[name].entries(digests + [_REJECTED_DIGEST] * (span.drafts + 1))
                computed = self._overflow(request, name, right)

                if layer.kind == "mamba":
                    if span.start:
                        self._check(request, name, words[table[progress.state_index], :, 0], right[span.start - 1])
                    checkpoints = getattr(step, "mamba_prefill_checkpoints", None) or {}
                    checkpoint = checkpoints.get(index, {}).get(request)
                    next_state_index = _write_states(words, table, computed, span, checkpoint)
                    continue

                if progress.steps % _CHECK_INTERVAL == 0:
                    first = layer.first_read(span.start)
                    if layer.kind == "dflash":  # it reads only after the last known token
                        first = max(known_tokens + 1 - layer.window, 0)
                    tokens, pages, slots = self._locate(name, first, span.start)
                    self._check(request, name, self._read(name, table, pages, slots), right[tokens])
                self._write(name, table, computed, span.start, span.end)
        return next_state_index

    def _overflow(self, request: str, name: str, entries: np.ndarray) -> np.ndarray:
        """Return the entries that a layer computes. They differ in one layer of one rank if the request overflows."""
        if request not in self._nan_from or (self.rank, name) != (0, "model.layers.1.attn"):
            return entries
        entries = entries.copy()
        entries[self._nan_from[request] :] = NAN_WORD
        return entries

    def _locate(self, name: str, start: int, end: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return this rank's tokens in a range, their indexes in the block table, and their slots in those blocks."""
        memory = self.placements[name]
        tokens = np.arange(start + (self.shard - start) % memory.context_ranks, end, memory.context_ranks)
        return tokens, *np.divmod(tokens // memory.context_ranks, memory.words.shape[2])

    def _read(self, name: str, table: list[int], pages: np.ndarray, slots: np.ndarray) -> np.ndarray:
        words = self.placements[name].words
        if max(table) < len(words):
            return words[np.array(table)[pages], :, slots]

        # Some pages are read in place, so go through the attention backend.
        entries = self.builders[name].build(table).block_table[0].tolist()
        blocks = np.empty((len(table), *words.shape[1:]), np.uint32)
        for page in np.unique(pages):
            blocks[page] = self.modules[name].impl.forward(None, None, None, None, self.caches[name], entries[page])
        return blocks[pages, :, slots]

    def _write(self, name: str, table: list[int], entries: np.ndarray, start: int, end: int) -> None:
        tokens, pages, slots = self._locate(name, start, end)
        self.placements[name].words[np.array(table)[pages], :, slots] = entries[tokens]

    def _check(self, request: str, name: str, found: np.ndarray, right: np.ndarray) -> None:
        wrong = found != right
        if self._nan_from:  # vLLM's own cache shares NaN between requests, until it is wiped
            wrong &= found != NAN_WORD
        if wrong.any():
            position = self._progress[request].computed
            raise WrongPageError(f"request {request} at token {position}, rank {self.rank}, {self.layers[name]}")

    def _fill(self, load: _SecondLoad) -> None:
        """Write a prefix's attention entries, as the second connector's load."""
        digests = list(itertools.accumulate(load.tokens, _extend_digest, initial=0))[1:]
        for group, table in zip(self.groups, load.tables, strict=True):
            for name in group.specs:
                entries = self.placements[name].entries(digests[self.layers[name].is_draft :])
                self._write(name, table, entries, load.start, load.end)


def _write_states(words: np.ndarray, table: list[int], states: np.ndarray, span: _Span, checkpoint: Any) -> int:
    """Write a step's recurrent states, and return the table's index of the one after the last valid token."""
    running = (span.end - 1) // BLOCK
    verified_end = span.end - span.drafts
    for draft in range(span.drafts + 1):
        words[table[running + draft], :, 0] = states[verified_end - 1 + draft]
    if checkpoint is not None:
        offset, block = checkpoint
        words[block, :, 0] = states[span.start + offset - 1]

    # If the accepted tokens reach the end of a block, the runner copies the state from there into that block.
    boundary = span.valid_end // BLOCK * BLOCK
    if boundary >= verified_end:
        completed = boundary // BLOCK - 1
        words[table[completed]] = words[table[running + boundary - verified_end]]
        if completed == running:
            return running
    return running + span.accepted


@dataclass
class _SecondLoad:
    request: str
    tokens: list[int]
    tables: Any
    start: int
    end: int


@dataclass
class _SecondPlan(base.KVConnectorMetadata):
    loads: list[_SecondLoad] = field(default_factory=list)
    sends: set[str] = field(default_factory=set)


class SecondConnector(base.KVConnectorBase_V1, base.SupportsHMA):
    """Another vendor's asynchronous connector, for models without recurrent layers.

    Like a real one, it writes into the blocks that it was given, whoever owns them by the time the data arrives.

    Attributes:
        has_prompts: The requests whose prompts it offers, once each.
        sends: The requests whose blocks it keeps after their end, as a prefill engine's NIXL does.
        is_due: Decides in each step whether its transfers complete.
    """

    fill: Callable[[_SecondLoad], None]  # set by the worker

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.has_prompts: set[str] = set()
        self.sends: set[str] = set()
        self.is_due: Callable[[], bool] = lambda: True
        self.pending = _SecondPlan()  # in the scheduler, transfers that have not completed; in a worker, unreported
        self._start = 0  # of the latest offer

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        end = (request.num_prompt_tokens - 1) // BLOCK * BLOCK if request.request_id in self.has_prompts else 0
        self._start = num_computed_tokens
        return max(end - self._start, 0), end > self._start

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            self.has_prompts.remove(request.request_id)
            end = self._start + num_external_tokens
            load = _SecondLoad(request.request_id, request.prompt_token_ids, blocks.get_block_ids(), self._start, end)
            self.pending.loads.append(load)

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        self.pending.sends |= self.sends & {request.request_id}
        return request.request_id in self.sends, None

    def build_connector_meta(self, scheduler_output: Any) -> _SecondPlan:
        return self._take_pending() if self.is_due() else _SecondPlan()

    def _take_pending(self) -> _SecondPlan:
        plan = self.pending
        self.pending = _SecondPlan()
        return plan

    def start_load_kv(self, *_: Any, **__: Any) -> None:
        self.pending = self._get_connector_metadata()
        for load in self.pending.loads:
            self.fill(load)

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        done = self._take_pending()
        received = {load.request for load in done.loads}
        return base.KVConnectorTransferResults(finished_sending=done.sends, finished_recving=received)

    def wait_for_save(self, *_: Any, **__: Any) -> None:
        pass

    wait_for_layer_load = save_kv_layer = wait_for_save
