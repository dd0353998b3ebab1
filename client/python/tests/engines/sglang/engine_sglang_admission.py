"""Tests when the linker loads the hits of queued requests, and whether, through SGLang's overlapped event loop."""

from __future__ import annotations

import sglang_engine  # isort: split

import abc
import builtins
import cProfile
import functools
import random
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any

import prometheus_client
import pytest
import sglang
from conftest import eventually
from launcher import BINARY, Node
from sglang.srt.managers.io_struct import AbortReq, ContinueGenerationReqInput, PauseGenerationReqInput
from sglang.srt.managers.req import Req
from sglang.srt.managers.scheduler_components import prefill_admission
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.mem_cache.unified_cache import unified_cache_linker
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang_engine import PAGE_BYTES, PAGE_TOKENS, in_parent, metrics, on_ranks
from sglang_stamps import StampingModel

from kvtier._integration.admission import LOAD_TIMEOUT
from kvtier.errors import NotFoundError
from kvtier.sglang import admission, hits, transfers, tree
from kvtier.sglang.exclusive import ExclusiveCache
from kvtier.types import Admission, LoadKey

DEVICE_PAGES = 128
PRIORITIES = "--enable-priority-scheduling --max-running-requests 2"

each_model = pytest.mark.parametrize("model", list(sglang_engine.MODELS))
each_mode = pytest.mark.parametrize("exclusive", [False, True], ids=["inclusive", "exclusive"])


def text(seed: object, pages: int) -> list[int]:
    """Return a prompt of which so many pages can be reused."""
    return random.Random(str(seed)).choices(range(10, 20_000), k=pages * PAGE_TOKENS + 2)


class Server:
    """One rank of an engine.

    Attributes:
        jobs: The loads that the linker has started.
        started: The requests, in the order of their first passes.
        calls: The client's calls that admit and prefetch, with their results, and those that end loads.
    """

    def __init__(self, node: Node, model: str = "dense", flags: str = "", **settings: Any) -> None:
        flags = f"--chunked-prefill-size 512 --swa-full-tokens-ratio 0.3 {flags}"
        self.engine = sglang_engine.start(BINARY, node, model, DEVICE_PAGES, more=flags, extra=settings)
        self.linker = self.engine.cache.linker.cache_linker
        self.jobs: list[Any] = []
        self.started: dict[Any, None] = {}
        self.calls: list[tuple[str, Any]] = []
        self._may_load = threading.Event()
        self._may_load.set()

        StampingModel(self.engine)
        forward = self.engine.forward
        self.engine.forward = lambda batch: (self.started.update(dict.fromkeys(batch.reqs)), forward(batch))[1]

        loader = self.linker._transfers._loader
        self._copy_resident, loader._copy_resident = loader._copy_resident, self._begin_load
        self._copy_rest, loader._copy_rest = loader._copy_rest, self._wait_for_disk
        self._loader = loader
        for name in ("admit_load", "prefetch", "end_load"):
            self._record(name)

    def _record(self, name: str) -> None:
        client = self.linker._client
        call = getattr(client, name)

        def recorded(*args: Any, **options: Any) -> Any:
            result = call(*args, **options)
            self.calls.append((name, args[0] if name == "end_load" else result))
            return result

        setattr(client, name, recorded)

    def results(self, name: str) -> list[Any]:
        return [result for called, result in self.calls if called == name]

    def _begin_load(self, load: Any) -> bool:
        self.jobs.append(load.job)
        if self._may_load.is_set():
            return self._copy_resident(load)
        self._loader._enqueue(load)
        return False

    def _wait_for_disk(self, load: Any) -> bool:
        while not self._may_load.wait(0.005) and not load.is_cancelled:
            pass
        load.writable.synchronize()
        return self._copy_rest(load)

    def hold_loads(self) -> None:
        """Make loads wait as in the queue of a busy disk, until `resume` or until they are cancelled."""
        self._may_load.clear()

    def steps(self, count: int) -> None:
        """Step while loads are held. Everything else ends in each step."""
        transfers = self.linker._transfers
        for _ in range(count):
            futures.wait([each for each in transfers._unfinished.copy() if not getattr(each, "_stop", None)])
            self.engine.step(settle=False)

    def resume(self, *requests: Any) -> list[int]:
        """Let the loads go on, run the requests to their end, and return how many pages each has hit."""
        self._may_load.set()
        for _ in range(2000):
            if all(request.finished() for request in requests):
                break
            self.engine.step()
        self.engine.step()
        self.engine.settle()
        assert {request.finished_reason.to_json()["type"] for request in requests} == {"length"}
        return [request.cached_tokens // PAGE_TOKENS for request in requests]

    def store(self, *prompts: list[int]) -> None:
        """Leave prompts on the node, and nowhere else."""
        for prompt in prompts:
            self.engine.prefill(prompt)
        self.engine.flush()

    def store_on_disk(self, *prompts: list[int]) -> None:
        self.store(*prompts)
        client = self.linker._client
        attachment = client.attachment
        in_parent("restart")
        eventually("a new attachment", lambda: client.attached and client.attachment != attachment)


Run = Callable[..., Any]


@pytest.fixture
def node(request: Any) -> Iterator[Node]:
    with sglang_engine.node(BINARY, **{"ram": "256MiB"} | getattr(request, "param", {})) as started:
        yield started


with_disk = pytest.mark.parametrize("node", [{"nvme": "256MiB"}], indirect=True, ids=["disk"])


@pytest.fixture
def run(node: Node) -> Run:
    """Run a function of a Server on each rank of a new engine. Returns the result, on which the ranks must agree."""

    def restart() -> None:
        node.stop()
        node.start()

    def run(scenario: Callable[[Server], Any], *args: Any, ranks: int = 1, **settings: Any) -> Any:
        first, *others = on_ranks(
            ranks, lambda: scenario(Server(node, *args, **settings)), actions={"restart": restart}
        )
        assert all(other == first for other in others)
        return first

    return run


def counter(name: str) -> float:
    return prometheus_client.REGISTRY.get_sample_value(f"sglang:kvtier_{name}_total") or 0


# Room.


@each_mode
@each_model
def test_burst_that_exceeds_the_engines_cache_hits(run: Run, model: str, exclusive: bool) -> None:
    def scenario(server: Server) -> tuple[list[int], int]:
        prompts = [text(seed, 24) for seed in range(12)]
        server.store(*prompts)
        return server.resume(*(server.engine.submit(prompt, reply=5) for prompt in prompts)), len(server.jobs)

    assert run(scenario, model, ranks=2, exclusive=exclusive) == ([24] * 12, 12)


@pytest.mark.parametrize("new_pages", [0, 1], ids=["unchanged", "probed"])
def test_cached_prompts_behind_a_hit_do_not_take_its_room(run: Run, new_pages: int) -> None:
    def scenario(server: Server) -> tuple[list[int], int]:
        prompts = [text(seed, 40) for seed in range(5)]
        for prompt in prompts:
            server.engine.prefill(prompt)
        wrapper, rejected = server.engine.cache.linker, []
        cancel = wrapper._cancel_prefetch
        wrapper._cancel_prefetch = lambda handle, reason="": (reason or rejected.append(handle), cancel(handle, reason))
        requests = [server.engine.submit(prompt + text("new", new_pages)) for prompt in prompts]
        return server.resume(*requests), len(rejected)

    assert run(scenario) == ([40] * 5, 0)


def test_prefix_that_is_evicted_while_its_request_waits_is_loaded(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.engine.prefill(text("mine", 30))
        ahead = [server.engine.submit(text(seed, 110)) for seed in range(2)]
        return server.resume(*ahead, server.engine.submit(text("mine", 30)))

    assert run(scenario) == [0, 0, 30]


@each_model
@pytest.mark.parametrize("phase", ["prefill", "decode"])
def test_slow_loads_leave_room_for_a_running_request(run: Run, model: str, phase: str) -> None:
    """The hits would fill one of the pools exactly."""
    sizes = [20] * 6 + [8, 4, 2, 1, 1] if model == "dense" else [2] * 40

    def scenario(server: Server) -> list[int]:
        prompts = [text(seed, pages) for seed, pages in enumerate(sizes)]
        server.store(*prompts)
        running = server.engine.submit(text("running", 40 if phase == "prefill" else 5) + [9] * 54, reply=80)
        server.steps(3)

        server.hold_loads()
        waiting = [server.engine.submit(prompt) for prompt in prompts]
        server.steps(100)
        assert running.finished()
        assert not server.results("end_load"), "no load was cancelled"
        return server.resume(running, *waiting)[1:]

    assert run(scenario, model) == sizes


@pytest.mark.parametrize("count", [1, 2], ids=["the last request", "requests that cannot resume"])
def test_request_that_outgrows_its_reserve_gets_the_slots_of_loads(run: Run, monkeypatch: Any, count: int) -> None:
    monkeypatch.setattr(prefill_admission, "CLIP_MAX_NEW_TOKENS", 0)
    monkeypatch.setattr(Req, "resumable_by_reprefill", count == 1)
    reply = 6 * PAGE_TOKENS + 10

    def scenario(server: Server) -> list[int]:
        prompts = [text(seed, 59) for seed in range(2)]
        server.store(*prompts)
        running = [server.engine.submit(text(("running", seed), 7 - 3 * count), reply=reply) for seed in range(count)]
        server.steps(3)

        server.hold_loads()
        waiting = [server.engine.submit(prompt) for prompt in prompts]
        server.steps(reply + 10)
        assert all(request.finished() for request in running)
        assert len(server.results("end_load")) == 2
        return server.resume(*waiting, *running)[:2]

    assert run(scenario, ranks=2) == [59, 59]


def test_hit_waits_for_the_pages_that_a_prefill_engine_is_sending(run: Run) -> None:
    """A lock on a cached prompt stands in for the request in the transfer queue."""

    def scenario(server: Server) -> list[int]:
        server.store(text(1, 60))
        sent = server.engine.submit(text("sent", 100))
        server.resume(sent)
        sent.init_next_round_input(server.engine.cache)
        unlock = tree.lock(server.engine.cache, sent.last_node)
        server.engine.scheduler.disagg_prefill_transfer_queue = [sent]

        request = server.engine.submit(text(1, 60))
        server.steps(20)
        unlock()
        server.engine.scheduler.disagg_prefill_transfer_queue = []
        return server.resume(request)

    assert run(scenario) == [60]


@pytest.mark.parametrize("policy", ["random", "lpm"])
def test_hits_survive_a_policy_that_reorders_the_queue(run: Run, policy: str) -> None:
    def scenario(server: Server) -> tuple[list[int], int]:
        prompts = [text(seed, 24) for seed in range(16)]
        server.store(*prompts)
        return server.resume(*(server.engine.submit(prompt, reply=12) for prompt in prompts)), len(server.jobs)

    assert run(scenario, "dense", f"--schedule-policy {policy}") == ([24] * 16, 16)


@each_model
def test_misses_start_as_early_as_without_a_cache(node: Node, model: str) -> None:
    def first_steps(cache: str) -> list[int]:
        flags = "--max-running-requests 16 --swa-full-tokens-ratio 0.3 --chunked-prefill-size 512"
        engine = sglang_engine.start(BINARY, node, model, DEVICE_PAGES, cache, more=flags)
        engine.prefill(text("first", 1))
        requests = [engine.submit(text(seed, 2), reply=100) for seed in range(24)]
        counts = []
        for _ in range(60):
            engine.step()
            counts.append(sum(bool(request.output_ids) for request in requests))
        return counts

    assert sglang_engine.forked(first_steps, "kvtier")[-1] == sglang_engine.forked(first_steps, "none")[-1]


@with_disk
@pytest.mark.parametrize(("exclusive", "tier", "loads"), [(False, "ram", 6), (True, "ram", 3), (True, "disk", 6)])
def test_exclusive_engine_limits_its_loads_from_ram(run: Run, exclusive: bool, tier: str, loads: int) -> None:
    def scenario(server: Server) -> int:
        prompts = [text(seed, 5) for seed in range(6)]
        (server.store if tier == "ram" else server.store_on_disk)(*prompts)
        server.linker._hits.prefetch = sglang_engine.nothing  # or the later hits would reach RAM first
        server.hold_loads()
        requests = [server.engine.submit(prompt) for prompt in prompts]
        server.steps(20)
        concurrent = len(server.engine.cache.linker.prefetches)
        assert server.resume(*requests) == [5] * 6
        return concurrent

    assert run(scenario, "dense", "--max-running-requests 8", exclusive=exclusive, prefill_rate=1) == loads


@pytest.mark.parametrize("limit", ["places", "room"])
def test_step_matches_only_the_head_of_a_long_queue(run: Run, limit: str) -> None:
    def scenario(server: Server) -> int:
        if limit == "room":
            server.store(text("hit", 70))
            server.engine.submit(text("running", 70), reply=100)
            server.steps(12)
            server.engine.submit(text("hit", 70))
        for seed in range(200):
            server.engine.submit(text(seed, 1), reply=100)
        server.steps(10)

        matches = []
        match = server.engine.cache.match_prefix
        server.engine.cache.match_prefix = lambda params: (matches.append(None), match(params))[1]
        server.engine.cache.check_prefetch_progress = matches.append
        server.steps(1)
        return len(matches)

    assert run(scenario) <= 1


@pytest.mark.parametrize("cause", ["random order", "adapter without a slot"])
def test_loaded_request_makes_no_step_match_a_long_queue(run: Run, cause: str) -> None:
    """SGLang may get to a loaded request last, or skip it."""

    def scenario(server: Server) -> int:
        engine = server.engine
        prompts = [text(seed, 1) for seed in range(100)]
        if cause == "random order":
            random.seed(1)
            engine.prefill(*prompts)
            engine.flush()
            for prompt in prompts:
                engine.submit(prompt, reply=3)
        else:
            engine.limit_adapters(2)
            engine.prefill(text("hit", 2), lora_id="a")
            engine.flush()
            server.hold_loads()
            engine.submit(text("hit", 2), lora_id="a")
            engine.submit(text("running", 1), lora_id="b", reply=100)
            server.steps(3)
            engine.limit_adapters(1)
            for prompt in prompts:
                engine.submit(prompt, lora_id="b", reply=100)
            server._may_load.set()

        matches: list[int] = []
        match = engine.cache.match_prefix

        def count_match(params: Any) -> Any:
            matches[-1] += 1
            return match(params)

        engine.cache.match_prefix = count_match
        for _ in range(20):
            matches.append(0)
            engine.step()
        return max(matches)

    assert run(scenario, "dense", "--schedule-policy random" if cause == "random order" else "") <= 20


def test_step_calls_as_many_functions_behind_a_long_queue(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text("hit", 2))
        for seed in range(4):
            server.engine.submit(text(("running", seed), 1), reply=100)

        counts = []
        for arrivals in (40, 400):
            for seed in range(arrivals):
                server.engine.submit(text("hit" if seed % 2 else seed, 2))
            server.steps(6)
            server.engine.settle()
            with cProfile.Profile() as profile:
                server.engine.cache.check_hicache_events()
            counts.append(sum(entry.callcount for entry in profile.getstats()))
        return counts

    short, long = run(scenario)
    assert long == short


@pytest.mark.parametrize("cache", ["write_through", "kvtier"])
def test_lpm_ranks_a_stored_prefix_as_a_hit(node: Node, cache: str) -> None:
    """The other prompts share a page that SGLang has. They would outrank a miss for as long as they keep arriving."""

    def served_earlier() -> int:
        flags = "--schedule-policy lpm"
        engine = sglang_engine.start(BINARY, node, "dense", DEVICE_PAGES, cache, host_bytes=32 << 20, more=flags)
        for seed in ("history", *range(4)):  # the others evict the first
            engine.prefill(text(seed, 40))

        others = [engine.submit(text("system", 2) + text(("other", seed), 8), reply=4) for seed in range(30)]
        for _ in range(3):
            engine.step()
        turn = engine.submit(text("history", 40))
        while not turn.output_ids:
            engine.step()
        assert turn.cached_tokens == 40 * PAGE_TOKENS
        return sum(request.finished() for request in others)

    assert sglang_engine.forked(served_earlier) <= 4


def test_hits_share_the_batch_as_sglangs_estimate_of_replies_allows(run: Run, monkeypatch: Any) -> None:
    monkeypatch.setattr(prefill_admission, "CLIP_MAX_NEW_TOKENS", 8)  # SGLANG_CLIP_MAX_NEW_TOKENS_ESTIMATION

    def scenario(server: Server) -> int:
        prompts = [text(seed, 4) for seed in range(12)]
        server.store(*prompts)
        for prompt in prompts:
            server.engine.submit(prompt, reply=3000)
        for _ in range(10):
            server.engine.step()
        return len(server.started) - len(prompts)

    assert run(scenario, "dense", "--max-running-requests 16") == 12


def test_only_the_loaded_request_overtakes_those_that_rank_higher(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        engine = server.engine
        server.store(text("hit", 4))
        server.hold_loads()
        hit = engine.submit(text("hit", 4), reply=5)
        server.steps(3)

        # The policy serves the longest reply first. Both requests arrive in the step in which the load ends.
        server._may_load.set()
        engine.settle()
        higher, lower = engine.submit(text("higher", 1), reply=9), engine.submit(text("lower", 1), reply=2)
        assert server.resume(hit, higher, lower) == [4, 0, 0]
        return [list(server.started).index(request) for request in (hit, higher, lower)]

    positions = run(scenario, flags="--schedule-policy lof")
    assert positions == sorted(positions)


def test_loading_request_keeps_its_adapters_slot(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.engine.limit_adapters(1)
        server.engine.prefill(text("hit", 20), lora_id="a")
        server.engine.flush()

        server.hold_loads()
        hit = server.engine.submit(text("hit", 20), lora_id="a")
        later = server.engine.submit(text("later", 1), lora_id="b", reply=50)
        server.steps(10)
        assert later not in server.started
        return server.resume(hit, later)

    assert run(scenario) == [20, 0]


@each_model
def test_hits_that_the_node_has_lost_start_together_from_their_own_prefix(run: Run, model: str) -> None:
    def scenario(server: Server) -> list[int]:
        shared = text("shared", 2)
        prompts = [shared[:-2] + text(seed, 1) for seed in range(3)]
        server.store(*prompts)
        server.engine.prefill(shared)
        server.engine.step()

        requests = [server.engine.submit(prompt) for prompt in prompts]
        server.engine.settle()
        server.engine.cache.check_hicache_events()
        server.linker._transfers.lookup = lambda *_: transfers.finished(transfers.MISS)
        server.engine.step()
        assert all(request in server.started for request in requests)
        return server.resume(*requests)

    assert run(scenario, model) == [2, 2, 2]


@pytest.mark.parametrize("verdict", ["NO_TOKEN", "UNSCHEDULABLE"])
def test_hit_that_never_fits_is_computed(run: Run, monkeypatch: Any, verdict: str) -> None:
    """A hit's window takes room that a miss does not need."""
    select = prefill_admission.PrefillAdder._select_prefill_admission

    @functools.wraps(select)
    def refuse_windows(adder: Any, req: Any, **options: Any) -> Any:
        if any(options["window_host_hit_lengths"].values()):
            return prefill_admission.AddReqResult[verdict]
        return select(adder, req, **options)

    monkeypatch.setattr(prefill_admission.PrefillAdder, "_select_prefill_admission", refuse_windows)

    def scenario(server: Server) -> list[int]:
        server.store(text(1, 20))
        return server.resume(server.engine.submit(text(1, 20)))

    assert run(scenario, "window") == [0]


def test_miss_starts_in_the_step_of_its_arrival(run: Run) -> None:
    def scenario(server: Server) -> bool:
        server.engine.prefill(text("first", 2))
        request = server.engine.submit(text("second", 2))
        server.engine.step()
        return request in server.started

    assert run(scenario)


# Priorities.


@pytest.mark.parametrize("preempts", [True, False], ids=["preemption", "no preemption"])
def test_urgent_request_keeps_its_place_while_it_loads(run: Run, preempts: bool) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text("urgent", 20))
        replies = (200, 200 if preempts else 20)  # a place becomes free in either way
        running = [server.engine.submit(text(seed, 2), priority=0, reply=reply) for seed, reply in enumerate(replies)]
        server.steps(3)
        earlier = [server.engine.submit(text(seed, 2), priority=0, reply=50) for seed in range(2, 12)]
        server.steps(3)

        server.hold_loads()
        urgent = server.engine.submit(text("urgent", 20), priority=100)
        server.steps(40)
        assert not any(request in server.started for request in earlier)
        assert sum(request.retraction_count for request in running) == preempts
        return server.resume(urgent, *running, *earlier)[:1]

    flags = PRIORITIES if preempts else f"{PRIORITIES} --disable-priority-preemption"
    assert run(scenario, "dense", flags, ranks=2) == [20]


def test_preempted_request_locks_nothing_and_hits_later(run: Run) -> None:
    """SGLang may need the preempted request's memory for the batch that it has just chosen."""

    def scenario(server: Server) -> list[int]:
        running = server.engine.submit(text("running", 50), priority=0, reply=200)
        server.steps(100)  # its reply fills a page that is not in SGLang's tree, so there is something to look up

        urgent = [server.engine.submit(text(("urgent", seed), 64), priority=100) for seed in range(2)]
        server.steps(1)
        assert running.retraction_count == 1
        assert server.engine.cache.protected_size() == 0

        server.resume(*urgent, running)  # the urgent prompts evict its prefix
        return [len(job.hashes) for job in server.jobs]

    flags = "--enable-priority-scheduling --max-running-requests 1 --chunked-prefill-size 8192"
    assert run(scenario, "dense", flags) == [50]


def test_urgent_request_overtakes_a_hit_that_waits_for_room(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text("long", 100), text("urgent", 10))
        running = server.engine.submit(text("running", 60), priority=0, reply=100)
        server.steps(10)
        long = server.engine.submit(text("long", 100), priority=0)
        server.steps(3)

        urgent = server.engine.submit(text("urgent", 10), priority=100)
        assert server.resume(urgent) == [10]
        assert not running.finished()
        return server.resume(long, running)

    assert run(scenario, "dense", PRIORITIES) == [100, 0]


def test_urgent_hits_preempt_no_more_requests_than_without_a_cache(node: Node) -> None:
    """Only one of them fits at a time."""

    def preemptions(cache: str) -> int:
        flags = "--chunked-prefill-size 512 --enable-priority-scheduling"
        engine = sglang_engine.start(BINARY, node, "dense", DEVICE_PAGES, cache, more=flags)
        prompts = [text(seed, 100) for seed in range(4)]
        for prompt in prompts:
            engine.prefill(prompt)
        engine.flush()

        running = [engine.submit(text(("running", seed), 3), priority=0, reply=400) for seed in range(4)]
        for _ in range(8):
            engine.step()
        urgent = [engine.submit(prompt, priority=100, reply=20) for prompt in prompts]
        while not urgent[0].output_ids:
            engine.step()
        assert not any(request.finished() for request in running)
        return sum(request.retraction_count for request in running)

    assert 0 < sglang_engine.forked(preemptions, "kvtier") <= sglang_engine.forked(preemptions, "none") < 4


# Waits.


def test_paused_engine_can_flush_although_a_load_was_queued(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text(1, 20))
        server.hold_loads()
        request = server.engine.submit(text(1, 20))
        server.steps(3)
        server.engine.inputs.append(PauseGenerationReqInput(mode="retract"))
        server.steps(1)
        assert server.engine.scheduler.flush_cache()

        server.engine.inputs.append(ContinueGenerationReqInput(torch_empty_cache=False))
        return server.resume(request)

    assert run(scenario, ranks=2) == [20]


@pytest.mark.parametrize(("policy", "pages"), [(None, 20), ("wait_complete", 20), ("timeout", 0), ("best_effort", 0)])
def test_only_the_users_policy_expires_a_load(run: Run, policy: str | None, pages: int) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text(1, 20))
        server.engine.cache.prefetch_timeout_base = server.engine.cache.prefetch_timeout_per_page = 0
        server.hold_loads()
        request = server.engine.submit(text(1, 20))
        server.steps(10)
        return server.resume(request)

    assert run(scenario, prefetch_policy=policy) == [pages]


@pytest.mark.parametrize(("fetch_timeout", "timeout"), [(None, LOAD_TIMEOUT), (45, 45)])
def test_ranks_load_with_one_key_and_a_distant_timeout(run: Run, fetch_timeout: float | None, timeout: float) -> None:
    def scenario(server: Server) -> tuple[LoadKey, float]:
        server.store(text(1, 20))
        server.resume(server.engine.submit(text(1, 20)))
        (job,) = server.jobs
        return job.turn.key, job.timeout

    assert run(scenario, ranks=2, fetch_timeout=fetch_timeout)[1] == timeout


def test_requests_that_arrive_during_a_pause_keep_their_hits(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        server.store(text(1, 20))
        server.engine.inputs.append(PauseGenerationReqInput(mode="retract"))
        server.steps(1)
        requests = [server.engine.submit(text(seed, 20)) for seed in (1, 2)]
        server.steps(1)
        assert server.engine.scheduler.flush_cache()

        server.engine.inputs.append(ContinueGenerationReqInput(torch_empty_cache=False))
        return server.resume(*requests)

    assert run(scenario, ranks=2) == [20, 0]


def test_abort_ends_a_queued_load(run: Run) -> None:
    def scenario(server: Server) -> bool:
        server.store(text(1, 20))
        server.hold_loads()
        request = server.engine.submit(text(1, 20))
        server.steps(3)
        eventually("the load", lambda: server.jobs)
        server.engine.inputs.append(AbortReq(rid=request.rid))
        server.steps(1)
        server.engine.step()
        return bool(server.engine.scheduler.is_fully_idle())

    assert run(scenario, ranks=2)


@pytest.mark.parametrize(("cause", "pages", "loads"), [("eviction", 10, 2), ("broken disk", 0, 1)])
def test_failed_load_is_repeated_only_for_a_shorter_hit(run: Run, cause: str, pages: int, loads: int) -> None:
    def fail(_: Any) -> bool:
        raise NotFoundError("injected")

    def scenario(server: Server) -> tuple[list[int], int]:
        server.store(text(1, 20))
        server.hold_loads()
        request = server.engine.submit(text(1, 20))
        server.steps(3)
        eventually("the load", lambda: server.jobs)
        if cause == "eviction":
            server.linker._client.drop(server.linker._transfers._link.namespace(), server.jobs[0].hashes[10:])
        else:
            server._copy_rest = fail
        return server.resume(request), len(server.jobs)

    assert run(scenario) == ([pages], loads)


# Exceptions.


def raise_error(*_: Any, **__: Any) -> None:
    raise RuntimeError("injected")


def serve_hits_with_a_fault(server: Server, targets: list[tuple[type, str]], rank: int | None) -> None:
    """Serve more hits than the engine holds, once for each method that raises on one rank, or on all."""
    prompts = [text(seed, 40) for seed in range(4)]
    server.store(*prompts)
    for owner, name in targets:
        with pytest.MonkeyPatch.context() as patch:
            if rank in (None, server.engine.rank):
                patch.setattr(owner, name, raise_error)
            server.resume(*(server.engine.submit(prompt, reply=3) for prompt in prompts))
        server.engine.flush()
    assert server.resume(*(server.engine.submit(prompt) for prompt in prompts)) == [40] * len(prompts)


def test_exception_in_a_hook_on_all_ranks_only_costs_hits(run: Run) -> None:
    names = ("enqueue", "on_hit", "step", "present", "admit", "_charge", "_begin_load")
    targets: list[tuple[type, str]] = [(admission.Admission, name) for name in names]
    targets += [(ExclusiveCache, name) for name in ("step", "on_leaf_evicted", "inserted")]
    run(lambda server: serve_hits_with_a_fault(server, targets, None), ranks=2, exclusive=True)


@pytest.mark.parametrize("rank", [0, 1])
def test_exception_in_what_differs_between_ranks_keeps_them_in_step(run: Run, rank: int) -> None:
    names = ("begin", "lookup", "_new_key", "prefetch", "end_load", "end")
    targets: list[tuple[type, str]] = [(hits.Hits, name) for name in names]
    targets += [(transfers.Transfers, name) for name in ("lookup", "touch", "load")]
    targets += [(hits.PrefillTimer, "on_step"), (ExclusiveCache, "_wait_for_saves")]
    run(lambda server: serve_hits_with_a_fault(server, targets, rank), ranks=2, exclusive=True)


# Decisions and prefetches.


def test_hit_in_ram_needs_no_decision(run: Run) -> None:
    def scenario(server: Server) -> list[Any]:
        server.store(text(1, 20))
        assert server.resume(server.engine.submit(text(1, 20))) == [20]
        return server.calls

    assert run(scenario, prefill_rate=1e9) == []


@with_disk
@each_model
def test_waiting_hits_are_decided_once_and_prefetched(run: Run, node: Node, model: str) -> None:
    def scenario(server: Server) -> list[int]:
        prompts = [text(seed, 60) for seed in range(3)]
        server.store_on_disk(*prompts)
        running = server.engine.submit(text("running", 80), reply=50)
        server.steps(12)
        waiting = [server.engine.submit(prompt, session_id="talk") for prompt in prompts]
        server.steps(5)

        decides = server.engine.rank == 0
        assert not server.jobs
        assert [name for name, _ in server.calls].count("prefetch") == 3 * decides
        assert not decides or server.calls[0][0] == "admit_load"
        for ticket in server.results("prefetch"):
            ticket.wait(60)
            assert len(ticket.ready) == 60

        hit = server.resume(*waiting, running)
        assert len(server.results("admit_load")) == len(server.results("end_load")) == 3 * decides
        return hit

    assert run(scenario, model, ranks=2) == [60, 60, 60, 0]


@with_disk
@pytest.mark.parametrize(("queued", "fetch_timeout", "limit"), [(0, 200, 39.9), (2, 200, 171), (0, 30, 30)])
def test_declined_hit_is_computed_on_all_ranks_without_a_read(
    run: Run, node: Node, queued: int, fetch_timeout: float, limit: float
) -> None:
    """The hit's prefill takes 39.9 s with its attention, and that of each request ahead of it 68.1 s."""

    def scenario(server: Server) -> list[int]:
        server.store_on_disk(text(1, 60))
        limits = []
        server.linker._client.admit_load = lambda *_, max_wait, **__: (limits.append(max_wait), Admission(True, 0, 99))[
            1
        ]

        ahead = [server.engine.submit(text(seed, 100)) for seed in range(2, 2 + queued)]
        hit = server.resume(server.engine.submit(text(1, 60)), *ahead)[:1]
        if server.engine.rank == 0:
            assert limits == [pytest.approx(limit, rel=0.04)]  # one or two chunks of 5 s have been computed
            assert counter("declined_tokens") == 60 * PAGE_TOKENS
        return hit

    assert run(scenario, ranks=2, prefill_rate=100, fetch_timeout=fetch_timeout) == [0]
    assert sum(metrics(node, "kvtier_disk_read_bytes_total").values()) < PAGE_BYTES


def record_decisions(server: Server) -> list[tuple[LoadKey, float]]:
    """Return a list that gets the key and the max_wait of each decision."""
    decisions, client = [], server.linker._client
    admit = client.admit_load

    def recorded(namespace: Any, hashes: bytes, key: LoadKey, **options: Any) -> Admission:
        decisions.append((key, options["max_wait"]))
        return admit(namespace, hashes, key, **options)

    client.admit_load = recorded
    return decisions


@with_disk
@pytest.mark.parametrize(
    ("flags", "stalled"), [("", 2), ("--enable-priority-scheduling", 1)], ids=["fcfs", "priorities"]
)
def test_decision_counts_the_replies_that_a_prefill_would_stall(run: Run, flags: str, stalled: int) -> None:
    """The hit's prefill takes 13 s. One of the two replies is less urgent, if SGLang schedules by priority."""

    def scenario(server: Server) -> list[float]:
        server.store_on_disk(text(1, 20))
        decisions = record_decisions(server)
        for priority in (0, 5):
            server.engine.submit(text(("running", priority), 1), reply=50, priority=priority)
        server.steps(4)
        assert server.resume(server.engine.submit(text(1, 20), priority=5)) == [20]
        return [limit for _, limit in decisions]

    limits = run(scenario, "dense", flags, prefill_rate=100, fetch_timeout=200)
    assert limits == [pytest.approx(13 * (1 + stalled), rel=0.01)]


@with_disk
@pytest.mark.parametrize(
    ("flags", "priority", "is_urgent"),
    [
        ("--enable-priority-scheduling", 5, True),
        ("--enable-priority-scheduling --schedule-low-priority-values-first", -5, True),
        ("", 5, False),
    ],
    ids=["high values first", "low values first", "fcfs"],
)
def test_urgent_hit_is_decided_and_read_before_a_batch_job(
    run: Run, flags: str, priority: int, is_urgent: bool
) -> None:
    """Each hit's prefill takes 13 s, and the job's requests add 6.6 s each."""

    def scenario(server: Server) -> tuple[bool, float]:
        server.store_on_disk(*(text(seed, 20) for seed in range(4)))
        decisions = record_decisions(server)
        server.hold_loads()
        job = [server.engine.submit(text(seed, 20) + text("new", 10), priority=0) for seed in range(3)]
        server.steps(5)
        urgent = server.engine.submit(text(3, 20), priority=priority)
        server.steps(5)
        assert server.resume(urgent, *job) == [20] * 4

        *earlier, (key, limit) = decisions
        assert len(earlier) == len(job)
        return all(key.due < other.due for other, _ in earlier), limit

    is_first, limit = run(scenario, "dense", flags, prefill_rate=100, fetch_timeout=200)
    assert is_first == is_urgent
    assert limit == pytest.approx(13 if is_urgent else 13 * 1.75 + 3 * 6.65, rel=0.02)


@pytest.mark.parametrize("is_paused", [False, True], ids=["running", "paused"])
def test_aborted_requests_release_their_prefetches(run: Run, node: Node, is_paused: bool) -> None:
    def pinned_pages() -> float:
        return sum(metrics(node, "kvtier_tier_leased_bytes").values()) / PAGE_BYTES

    def scenario(server: Server) -> None:
        prompts = [text(seed, 20) for seed in range(3)]
        server.store(*prompts)
        server.engine.submit(text("running", 1), reply=100)
        server.steps(3)
        waiting = [server.engine.submit(prompt) for prompt in prompts]
        server.steps(4)
        eventually("the prefetches", lambda: pinned_pages() == 60)

        if is_paused:
            server.engine.inputs.append(PauseGenerationReqInput(mode="in_place"))
        server.engine.inputs += [AbortReq(rid=request.rid) for request in waiting[1:]]
        server.steps(1)
        eventually("the release", lambda: pinned_pages() == 20)

    run(scenario, "dense", "--max-running-requests 1")


@with_disk
@pytest.mark.parametrize("cause", ["logprobs", "forced miss", "part of a bidirectional prefix"])
def test_hit_that_sglang_would_not_use_is_not_read(run: Run, monkeypatch: Any, cause: str) -> None:
    def scenario(server: Server) -> list[Any]:
        server.store_on_disk(text(1, 20))
        server.engine.submit(text("running", 1), reply=100)
        server.steps(3)

        if cause == "forced miss":
            monkeypatch.setenv("SGLANG_RADIX_FORCE_MISS", "1")
        fields = {"return_logprob": True, "logprob_start_len": 0} if cause == "logprobs" else {}
        request = server.engine.submit(text(1, 20) + text(2, 2), **fields)
        if cause == "part of a bidirectional prefix":
            request.bidir_prefix_len = 21 * PAGE_TOKENS
        server.steps(5)
        return server.calls

    assert run(scenario, "dense", "--max-running-requests 1") == []


@pytest.mark.parametrize("node", [{"ram": "16MiB", "nvme": "256MiB"}], indirect=True, ids=["small RAM"])
def test_refused_prefetch_resumes_when_a_load_ends(run: Run) -> None:
    def scenario(server: Server) -> None:
        prompts = [text(seed, 70) for seed in range(6)]
        server.store_on_disk(*prompts)
        running = server.engine.submit(text("running", 80), reply=30, custom_params={"kvtier": {"store": False}})
        server.steps(12)
        waiting = [server.engine.submit(prompt, reply=10) for prompt in prompts]
        server.steps(10)

        *admitted, refused = server.results("prefetch")
        assert refused.refused
        assert not any(ticket.refused for ticket in admitted)
        assert len(server.results("admit_load")) == len(prompts)

        assert server.resume(*waiting, running)[:-1] == [70] * len(prompts)
        assert sum(not ticket.refused for ticket in server.results("prefetch")) > len(admitted)

    run(scenario, staging_bytes=1 << 20, prefill_rate=20)


@pytest.mark.parametrize("overlaps", [True, False], ids=["overlapped", "serial"])
def test_prefill_rate_is_the_engines_total(run: Run, monkeypatch: Any, overlaps: bool) -> None:
    """On a fake clock, a token takes a millisecond plus attention, a decode step 20 ms, and an idle step a minute."""
    clock = [0.0]
    on_step = hits.PrefillTimer.on_step
    monkeypatch.setattr(hits.PrefillTimer, "on_step", lambda timer, batch, _: on_step(timer, batch, clock[0]))

    def scenario(server: Server) -> float:
        scheduler = server.engine.scheduler
        process = scheduler.process_batch_result

        def wait_and_process(batch: Any, result: Any) -> None:
            if batch.forward_mode.is_extend():
                chunks = zip(batch.prefix_lens, batch.extend_lens, strict=True)
                clock[0] += sum(tokens * (1 + (first + tokens / 2) / 50_000) for first, tokens in chunks) / 1000
            else:
                clock[0] += 0.02
            process(batch, result)

        scheduler.process_batch_result = wait_and_process
        scheduler.maybe_sleep_on_idle = lambda: clock.__setitem__(0, clock[0] + 60)
        for round_ in range(3):
            server.resume(
                *(server.engine.submit(text((round_, seed), 4 if seed else 96)[:-2], reply=5) for seed in range(4))
            )
            server.steps(3)
        return float(server.linker._hits._rate.tokens_per_second)

    assert run(scenario, "dense", "" if overlaps else "--disable-overlap-schedule") == pytest.approx(1000, rel=0.01)


@pytest.mark.parametrize("is_async", [True, False], ids=["background lookups", "blocking lookups"])
def test_changed_hook_target_disables_the_cache(node: Node, monkeypatch: Any, is_async: bool) -> None:
    leaf = UnifiedRadixCache._evict_device_leaf
    monkeypatch.setattr(
        UnifiedRadixCache, "_evict_device_leaf", lambda self, tracker, node_id: leaf(self, node_id, tracker)
    )

    def scenario() -> float | None:
        engine = sglang_engine.start(BINARY, node, "dense", DEVICE_PAGES)
        engine.cache.linker.prefetch_async_lookup = is_async
        engine.prefill(text(1, 4))
        return prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_disabled")

    assert sglang_engine.forked(scenario) == 1
    assert not metrics(node, "kvtier_cache_written_bytes_total")


# Changes to SGLang's linker interface, of kinds that its releases have had.


def add_abstract_method() -> None:
    unified_cache_linker.UnifiedCacheLinker.drain = abc.abstractmethod(lambda self: None)
    abc.update_abstractmethods(unified_cache_linker.UnifiedCacheLinker)


def add_counters() -> None:
    """SGLang computes with the results of a new method and a new property, and reads a new attribute."""
    base, wrapper = unified_cache_linker.UnifiedCacheLinker, unified_cache_linker.UnifiedCacheLinkerWrapper
    poll = wrapper.check_prefetch_events

    def count(self: Any) -> int:
        raise NotImplementedError

    def poll_more(self: Any) -> None:
        linker = self.cache_linker
        assert linker.num_completed_loads() + linker.pending_bytes == 0
        assert linker.load_events is None
        poll(self)

    base.num_completed_loads = abc.abstractmethod(count)
    base.pending_bytes = property(count)
    base.__annotations__["load_events"] = object
    abc.update_abstractmethods(base)
    wrapper.check_prefetch_events = poll_more


def move_base_class() -> None:
    """SGLang's own modules find the class, but the module in which it was defined is gone for others."""
    import_module = builtins.__import__

    def import_elsewhere(name: str, importer: Any = None, *args: Any, **options: Any) -> Any:
        if name == unified_cache_linker.__name__ and (importer or {}).get("__name__", "").startswith("kvtier"):
            raise ModuleNotFoundError(name)
        return import_module(name, importer, *args, **options)

    builtins.__import__ = import_elsewhere


def remove_imported_name() -> None:
    sys.modules["kvtier.sglang.admission"] = None  # its import fails, as it would without one of SGLang's names


def add_argument() -> None:
    def offload_node(wrapper: Any, node_id: int, transfers: list[Any]) -> None:
        assert not wrapper.cache_linker.offload(transfers, session_id=None, priority=0)

    offload = abc.abstractmethod(lambda self, transfers, session_id=None, priority=0: None)
    unified_cache_linker.UnifiedCacheLinker.offload = offload
    unified_cache_linker.UnifiedCacheLinkerWrapper._offload_node = offload_node


@pytest.mark.parametrize(
    ("version", "is_allowed", "change"),
    [
        ("1.0.2", False, sglang_engine.nothing),
        ("1.0.1.post1", False, add_abstract_method),
        ("1.1.0", False, add_argument),
        ("1.1.0", False, add_counters),
        ("1.1.0", False, move_base_class),
        ("1.1.0", True, remove_imported_name),
        ("1.1.0", True, add_abstract_method),
        ("1.1.0", True, add_argument),
        ("1.0.1", False, add_argument),
    ],
)
def test_untested_release_serves_without_the_cache(
    node: Node, version: str, is_allowed: bool, change: Callable[[], None]
) -> None:
    def scenario() -> tuple[list[int], float | None]:
        assert "kvtier.sglang.inert" not in sys.modules, "the change must precede the subclass"
        sglang.__version__ = version
        change()
        engine = sglang_engine.start(BINARY, node, "window", DEVICE_PAGES, extra={"allow_untested_version": is_allowed})
        computed = [engine.prefill(text(1, 4)), engine.prefill(text(1, 4))]
        engine.flush()
        computed.append(engine.prefill(text(1, 4)))
        return computed, prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_disabled")

    assert sglang_engine.forked(scenario) == ([len(text(1, 4)), 2, len(text(1, 4))], 1)
    assert not metrics(node, "kvtier_cache_written_bytes_total")


@pytest.mark.parametrize("is_allowed", [False, True])
def test_untested_release_serves_without_the_storage_backend(node: Node, is_allowed: bool) -> None:
    def scenario() -> tuple[list[int], float | None]:
        sglang.__version__ = "1.1.0"
        hicache_storage.HiCacheStorage.drain = abc.abstractmethod(lambda self: None)
        abc.update_abstractmethods(hicache_storage.HiCacheStorage)
        extra = {"allow_untested_version": is_allowed}
        engine = sglang_engine.start(BINARY, node, "window", DEVICE_PAGES, "storage", extra=extra)
        assert engine.cache.cache_controller.storage_backend.batch_exists(["key"], None, priority=0) == 0

        computed = [engine.prefill(text(1, 4))]
        engine.flush()
        computed.append(engine.prefill(text(1, 4)))
        return computed, prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_disabled")

    assert sglang_engine.forked(scenario) == ([len(text(1, 4))] * 2, 1)
    assert not metrics(node, "kvtier_cache_written_bytes_total")
