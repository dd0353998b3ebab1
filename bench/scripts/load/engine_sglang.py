"""SGLang's scheduler, its overlapped event loop and kvtier's linker, on one rank whose GPUs sleep."""

from __future__ import annotations

import sglang_engine  # isort: split

import math
from array import array
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from cluster.workload import MAX_PROMPT_TOKENS
from model_shapes import dimensions
from sglang.srt.mem_cache.utils import get_storage_hash_str

from kvtier._integration import blocks, saver
from kvtier._integration.loader import Load
from kvtier.sglang import exclusive, keys, metrics
from kvtier.sglang.transfers import Transfers
from kvtier.types import Layout, unpack_hashes
from load import cases, clock, gpus
from load.cases import BLOCK_TOKENS, Scenario
from load.workload import MAX_REPLY_TOKENS, Turn

_HEAD_SIZE = 128
_GPU_BYTES = 1 << 40  # more than the pools need, so that the flags set their size
_WINDOW_RATIO = 0.1  # of the window's pool to that of full attention


def _model(scenario: Scenario) -> dict[str, Any]:
    """Return a config.json with one layer of each kind. The linker stores its keys and its values as a page each."""
    heads = cases.PAGE_BYTES // BLOCK_TOKENS // _HEAD_SIZE // 2  # in bfloat16
    sizes = heads, heads, _HEAD_SIZE, heads * _HEAD_SIZE
    context = {"max_position_embeddings": MAX_PROMPT_TOKENS + MAX_REPLY_TOKENS}
    if scenario.is_hybrid:
        return dimensions("GptOssForCausalLM", "gpt_oss", 2, *sizes, sliding_window=BLOCK_TOKENS, **context)
    return dimensions("LlamaForCausalLM", "llama", 1, *sizes, **context)


def _count_transfers(counts: Counter[str]) -> None:
    """Make the linker count what vLLM's connector has metrics for."""
    on_loaded, on_saved = Transfers._on_loaded, Transfers._on_saved

    def count_load(transfers: Transfers, load: Load) -> None:
        counts["loads" if load.complete else "failed_loads"] += 1
        for name, value in load.counts:
            counts[name] += value
        on_loaded(transfers, load)

    def count_save(transfers: Transfers, job_id: int, failed_mask: int, written_bytes: int) -> None:
        counts.update(saved_bytes=written_bytes, skipped_blocks=failed_mask.bit_count())
        on_saved(transfers, job_id, failed_mask, written_bytes)

    Transfers._on_loaded, Transfers._on_saved = count_load, count_save
    metrics.count_declined_tokens = lambda tokens: counts.update(declined_loads=1)


class Engine:
    """Implements engines.Engine. SGLang's state is process-wide, so a run can have only one."""

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any] | None) -> None:
        """Start the engine. connector has the linker's settings."""
        flags = ["--attention-backend=triton", f"--page-size={BLOCK_TOKENS}", "--max-running-requests=256"]
        flags += [f"--max-total-tokens={cases.ENGINE_BLOCKS * BLOCK_TOKENS}"]
        flags += [f"--chunked-prefill-size={cases.STEP_TOKENS}", f"--swa-full-tokens-ratio={_WINDOW_RATIO}"]
        if connector is not None:
            if scenario.always_loads:
                connector = connector | {"prefill_rate": 1}
            flags += ["--enable-unified-cache-external-linker", "--unified-cache-external-linker-backend=dynamic"]
            flags += sglang_engine.linker_flags(**connector)

        names = ("loads", "failed_loads", "declined_loads", "hit_tokens", "copied_bytes", "saved_bytes")
        self._counts = Counter(dict.fromkeys((*names, "skipped_blocks"), 0))
        _count_transfers(self._counts)
        blocks.HostCopier = partial(gpus.Copier, ranks=1)

        timeouts = saver._RESERVE_TIMEOUT, exclusive._MAX_STEP_WAIT
        with mock.patch("torch.cuda.mem_get_info", return_value=(_GPU_BYTES, _GPU_BYTES)):
            self._engine = sglang_engine.Engine(sglang_engine.checkpoint(directory / "model", _model(scenario)), flags)
        saver._RESERVE_TIMEOUT, exclusive._MAX_STEP_WAIT = timeouts  # the tests' engine has lengthened them

        tokens = self._engine.scheduler.max_total_num_tokens
        if tokens != cases.ENGINE_BLOCKS * BLOCK_TOKENS:
            raise RuntimeError(f"SGLang has room for {tokens} tokens, want {cases.ENGINE_BLOCKS * BLOCK_TOKENS}")
        self._engine.forward = self._launch
        self._busy_until = 0.0

    @property
    def prefill_tokens(self) -> int:
        return self._engine.computed

    def _launch(self, batch: Any) -> Callable[[], None]:
        """Queue a pass on the GPUs, and return a function that waits for its end."""
        if batch.forward_mode.is_extend():
            seconds = gpus.step_seconds(zip(batch.prefix_lens, batch.extend_lens, strict=True), 0)
        else:
            seconds = gpus.step_seconds((), len(batch.reqs))
        self._busy_until = max(self._busy_until, clock.now()) + seconds
        return partial(clock.sleep_until, self._busy_until)

    def submit(self, turn: Turn) -> Any:
        return self._engine.submit(turn.prompt(), reply=math.ceil(turn.reply_tokens / cases.DECODE_STRIDE))

    def has_requests(self) -> bool:
        return not self._engine.scheduler.is_fully_idle()

    def try_step(self) -> bool:
        # A step launches one batch, and waits for the one before it.
        previous = self._engine.scheduler.last_batch
        self._engine.step(settle=False)
        return bool(previous or self._engine.scheduler.last_batch)

    def has_first_token(self, request: Any) -> bool:
        return bool(request.output_ids)

    def is_finished(self, request: Any) -> bool:
        return request.finished()

    def forget(self, request: Any) -> None:
        if not request.output_ids:
            raise RuntimeError(f"SGLang has aborted a request: {request.finished_reason.to_json()}")
        self._counts["hit_tokens"] += request.cached_tokens  # a load that SGLang has evicted again is no hit

    def finish(self, turn: Turn) -> None:
        request = self.submit(turn)
        self.drain()
        self.forget(request)

    def drain(self) -> None:
        while self.has_requests():
            self.try_step()

    def close(self) -> None:
        if self._engine.cache.linker is not None:
            self._engine.cache.linker.cache_linker.close()

    @staticmethod
    def kvtier_connector(socket: str, token: str) -> dict[str, Any]:
        # Pages have no contents to check. None selects the linker's default instead of the tests'.
        settings = {"endpoint": f"unix://{socket}", "token": token, "staging_bytes": cases.ENGINE_STAGING_BYTES}
        return settings | {"check_nan": False, "stall_timeout": None, "fetch_timeout": None}

    def wait_for_layout(self) -> Layout:
        return self._engine.cache.linker.cache_linker._transfers._link.namespace().layout

    def block_hashes(self, turn: Turn) -> list[bytes]:
        tokens = array("q", turn.prompt()[: len(turn.blocks) * BLOCK_TOKENS])
        return unpack_hashes(keys.hash_keys(get_storage_hash_str(tokens, page_size=BLOCK_TOKENS)))

    def kvtier_counts(self) -> dict[str, float]:
        return dict(self._counts)
