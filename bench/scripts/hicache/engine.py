"""SGLang's scheduler in a process of its own, with a model that stamps pages and checks every hit."""

from __future__ import annotations

import sglang_engine  # isort: split

import json
import multiprocessing
import shlex
from array import array
from typing import Any, NamedTuple

import torch
from launcher import Node
from sglang.srt.mem_cache.l2_transfer import L2TransferEngine
from sglang_engine import PAGE_TOKENS
from stores import die_with_parent

from hicache.cases import MIB, Scenario, is_kvtier

# A page repeats two tokens that spell its block's ID. Its keys are stamped with them, so no token may look like NaN.
_FIRST_DIGIT, _RADIX = 10, 20_000
_TAIL = array("q", [5, 5])  # SGLang always computes the end of a prompt
_HANG_SECONDS = 900


class Counts(NamedTuple):
    """An engine's totals since its start."""

    computed_pages: int
    checked_pages: int  # of prefixes, in all forward passes
    host_saved_bytes: int  # copied from the device to HiCache
    host_bytes: int  # the size of HiCache's pools


class EngineProcess:
    """An engine that runs one request at a time. SGLang's state is process-wide, so each needs its own process."""

    def __init__(self, system: str, scenario: Scenario, kvtier: str, node: Node) -> None:
        context = multiprocessing.get_context("fork")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, system, scenario, kvtier, node))
        self._process.start()
        theirs.close()
        self.counts = self._receive()

    def prefill(self, blocks: list[int]) -> None:
        """Run a request and its transfers to their end, and update `counts`."""
        self._pipe.send(blocks)
        self.counts = self._receive()

    def close(self) -> None:
        self._process.kill()
        self._process.join()

    def _receive(self) -> Counts:
        if not self._pipe.poll(_HANG_SECONDS):
            raise TimeoutError("the engine hangs")
        try:
            return self._pipe.recv()
        except EOFError:
            raise RuntimeError("the engine has failed; its error is above") from None


def _serve(pipe: Any, system: str, scenario: Scenario, kvtier: str, node: Node) -> None:
    die_with_parent()
    engine = _start(system, scenario, kvtier, node)
    stamps, copies = _Stamps(engine), _HostCopies()
    host_bytes = 0
    if is_kvtier(system):
        engine.forward = stamps.forward  # HiCache's copies are left out, so its pages have no contents
    else:
        pools = [entry.host_pool for entry in engine.cache.host_pool_group.entries]
        host_bytes = sum(pool.size * pool.size_per_token for pool in pools)

    computed_pages = 0
    while True:
        pipe.send(Counts(computed_pages, stamps.checked_pages, copies.saved_bytes, host_bytes))
        computed_pages += engine.prefill(_tokens(pipe.recv())) // PAGE_TOKENS
        engine.settle()


def _start(system: str, scenario: Scenario, kvtier: str, node: Node) -> sglang_engine.Engine:
    common = (kvtier, node, scenario.model, scenario.engine_pages)
    if is_kvtier(system):
        return sglang_engine.start(*common, extra={"exclusive": True} if system == "kvtier-exclusive" else {})

    flags = []
    if scenario.disk_mib:
        # The engines share the files. Each limits only those that it knows, so each gets the whole size.
        files = {"file_storage_path": str(node.directory / "files"), "max_size": scenario.disk_mib * MIB}
        files |= {"eviction_ratio": 1, "prefetch_threshold": PAGE_TOKENS}
        flags = ["--hicache-storage-backend", "file", "--hicache-storage-backend-extra-config", json.dumps(files)]
        flags += ["--hicache-storage-prefetch-policy", "wait_complete"]
    return sglang_engine.start(*common, system, scenario.host_bytes / scenario.engines, shlex.join(flags))


def _tokens(blocks: list[int]) -> array[int]:
    tokens = array("q")
    for block in blocks:
        tokens += array("q", [_FIRST_DIGIT + digit for digit in divmod(block, _RADIX)]) * (PAGE_TOKENS // 2)
    return tokens + _TAIL


class _Stamps:
    """Writes each token into its key in the first layer of full attention, and checks those of every prefix."""

    def __init__(self, engine: sglang_engine.Engine) -> None:
        pool = engine.allocator.get_kvcache()
        keys = getattr(pool, "full_kv_pool", pool).k_buffer[0]
        self._stamps = keys.view(torch.int16)[:, 0, 0]  # by slot
        self._slots = engine.scheduler.req_to_token_pool.req_to_token
        self.checked_pages = 0

    def forward(self, batch: Any) -> None:
        """Stand in for the model. Raises AssertionError if a cached page holds other tokens than the prompt."""
        (request,), (row,), (cached,) = batch.reqs, batch.req_pool_indices, batch.prefix_lens
        end = cached + batch.extend_num_tokens
        tokens = torch.frombuffer(array("q", request.origin_input_ids), dtype=torch.int64)[:end].short()
        slots = self._slots[row, :end].long()

        assert torch.equal(self._stamps[slots[:cached]], tokens[:cached]), f"request {request.rid} hit a wrong page"
        self.checked_pages += cached // PAGE_TOKENS
        self._stamps[slots[cached:]] = tokens[cached:]


class _HostCopies:
    """Counts the bytes that HiCache copies from the device, in this process."""

    def __init__(self) -> None:
        self.saved_bytes = 0
        submit = L2TransferEngine.submit_device_to_host

        def count_and_submit(engine: L2TransferEngine, transfers: list[Any], *args: Any, **options: Any) -> Any:
            self.saved_bytes += sum(len(each.host_indices) * each.host_pool.size_per_token for each in transfers)
            return submit(engine, transfers, *args, **options)

        L2TransferEngine.submit_device_to_host = count_and_submit
