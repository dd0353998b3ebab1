"""SGLang's scheduler in a process of its own, with a model that stamps pages and checks every hit."""

from __future__ import annotations

import sglang_engine  # isort: split

import functools
import json
import multiprocessing
import os
import shlex
from array import array
from typing import Any, NamedTuple

from launcher import Node
from mooncake_pool import LEASE_EXPIRED, NO_SPACE, Master, repeat
from sglang.srt.mem_cache.l2_transfer import L2TransferEngine
from sglang_engine import PAGE_TOKENS
from sglang_stamps import StampingModel
from stores import HOST, die_with_parent

from hicache.cases import MIB, Scenario, is_kvtier
from hicache.workload import Turn

# A page repeats two tokens that spell its block's ID.
_FIRST_DIGIT, _RADIX = 10, 20_000
_TAIL = array("q", [5, 5])  # SGLang always computes the end of a prompt
_HANG_SECONDS = 900
_RUNNING_REQUESTS = 64  # more than there are clients, so that only memory limits the batch


class Counts(NamedTuple):
    """An engine's totals since its start."""

    computed_pages: int  # exact only while it is idle
    checked_pages: int  # of prefixes, in all forward passes
    host_saved_bytes: int  # copied from the device to HiCache
    host_bytes: int  # the size of HiCache's pools


class Servers(NamedTuple):
    """What the engines of a run connect to. HiCache uses only the first node's directory, for its files."""

    kvtier: str  # the binary
    nodes: list[Node]
    master: Master | None


class EngineProcess:
    """An engine that the caller steps. SGLang's state is process-wide, so each needs its own process."""

    def __init__(self, system: str, scenario: Scenario, servers: Servers, index: int) -> None:
        context = multiprocessing.get_context("fork")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, system, scenario, servers, index))
        self._process.start()
        theirs.close()
        self.counts, _ = self._receive()

    def step(self, arrivals: list[Turn]) -> list[Any]:
        """Run one step and its transfers, and update `counts`. Returns the conversations whose replies have ended."""
        self._pipe.send(arrivals)
        self.counts, replied = self._receive()
        return replied

    def close(self) -> None:
        self._process.kill()
        self._process.join()

    def _receive(self) -> tuple[Counts, list[Any]]:
        if not self._pipe.poll(_HANG_SECONDS):
            raise TimeoutError("the engine hangs")
        try:
            return self._pipe.recv()
        except EOFError:
            raise RuntimeError("the engine has failed; its error is above") from None


def _serve(pipe: Any, system: str, scenario: Scenario, servers: Servers, index: int) -> None:
    die_with_parent()
    engine = _start(system, scenario, servers, index)
    model, copies = StampingModel(engine), _HostCopies()
    host_bytes = 0
    if not is_kvtier(system):
        engine.forward = sglang_engine.nothing  # HiCache's copies are left out, so its pages have no contents
        pools = [entry.host_pool for entry in engine.cache.host_pool_group.entries]
        host_bytes = sum(pool.size * pool.size_per_token for pool in pools)

    running: dict[Any, Any] = {}  # SGLang's requests, by conversation
    replied: list[Any] = []
    tail_tokens = 0
    while True:
        computed_pages = (engine.computed - tail_tokens) // PAGE_TOKENS
        pipe.send((Counts(computed_pages, model.checked_pages, copies.saved_bytes, host_bytes), replied))
        for turn in pipe.recv():
            running[turn.conversation] = engine.submit(_tokens(turn.blocks), reply=turn.reply_tokens)
            tail_tokens += len(_TAIL)
        engine.step()

        replied = [conversation for conversation, request in running.items() if request.finished()]
        for conversation in replied:
            reason = running.pop(conversation).finished_reason.to_json()
            assert reason["type"] == "length", f"a request has failed: {reason}"


def _start(system: str, scenario: Scenario, servers: Servers, index: int) -> sglang_engine.Engine:
    os.environ["KVTIER_SOCKET"] = servers.nodes[index % len(servers.nodes)].socket
    node = servers.nodes[0]  # engines share pages only if they name the same checkpoint, which is in its directory
    common = (servers.kvtier, node, scenario.model, scenario.engine_pages)
    flags = ["--max-running-requests", str(_RUNNING_REQUESTS)]
    if is_kvtier(system):
        return sglang_engine.start(*common, more=shlex.join(flags), extra={"exclusive": system == "kvtier-exclusive"})

    if servers.master:
        return _start_with_mooncake(scenario, servers.master, common, flags)

    if scenario.disk_mib:
        # The engines share the files. Each limits only those that it knows, so each gets the whole size.
        files = {"file_storage_path": str(node.directory / "files"), "max_size": scenario.disk_mib * MIB}
        files |= {"eviction_ratio": 1, "prefetch_threshold": PAGE_TOKENS}
        flags += ["--hicache-storage-backend", "file", "--hicache-storage-backend-extra-config", json.dumps(files)]
        flags += ["--hicache-storage-prefetch-policy", "wait_complete"]
    return sglang_engine.start(*common, system, scenario.host_bytes / scenario.engines, shlex.join(flags))


def _start_with_mooncake(
    scenario: Scenario, master: Master, common: tuple[Any, ...], flags: list[str]
) -> sglang_engine.Engine:
    """Start an engine with HiCache, which contributes its share of the RAM to Mooncake's pool."""
    from sglang.srt.mem_cache.storage.mooncake_store.mooncake_store import MooncakeStore

    MooncakeStore._put_batch_zero_copy_impl = _repeating(MooncakeStore._put_batch_zero_copy_impl, NO_SPACE)
    MooncakeStore._get_batch_zero_copy_impl = _repeating(MooncakeStore._get_batch_zero_copy_impl, LEASE_EXPIRED)

    share = scenario.host_bytes // scenario.engines
    settings = {"local_hostname": HOST, "global_segment_size": share, "prefetch_threshold": PAGE_TOKENS}
    flags = [*flags, "--hicache-storage-backend", "mooncake", "--hicache-storage-prefetch-policy", "wait_complete"]
    flags += ["--hicache-storage-backend-extra-config", json.dumps(master.client_settings | settings)]

    # The host buffer is staging, which no system is charged for. At this size, it never holds up a load.
    flags += ["--hicache-host-memory-mode", "buffer_only"]
    buffer_bytes = scenario.engine_pages * sglang_engine.PAGE_BYTES
    return sglang_engine.start(*common, "write_through", buffer_bytes, shlex.join(flags))


def _repeating(method: Any, error: int) -> Any:
    """Wrap a batch call of SGLang's Mooncake backend, whose arguments are keys, addresses and sizes."""

    def patient(store: Any, keys: Any, addresses: Any, sizes: Any, *_: Any, **__: Any) -> list[int]:
        results = repeat(functools.partial(method, store), error, (keys, addresses, sizes))
        if error in results:
            os.abort()  # SGLang would only log an exception of this thread, and the run must not count
        return results

    return patient


def _tokens(blocks: list[int]) -> array[int]:
    tokens = array("q")
    for block in blocks:
        tokens += array("q", [_FIRST_DIGIT + digit for digit in divmod(block, _RADIX)]) * (PAGE_TOKENS // 2)
    return tokens + _TAIL


class _HostCopies:
    """Counts the bytes that HiCache copies from the device, in this process."""

    def __init__(self) -> None:
        self.saved_bytes = 0
        submit = L2TransferEngine.submit_device_to_host

        def count_and_submit(engine: L2TransferEngine, transfers: list[Any], *args: Any, **options: Any) -> Any:
            self.saved_bytes += sum(len(each.host_indices) * each.host_pool.size_per_token for each in transfers)
            return submit(engine, transfers, *args, **options)

        L2TransferEngine.submit_device_to_host = count_and_submit
