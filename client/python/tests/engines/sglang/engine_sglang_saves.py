"""Tests the linker's repeated saves and its setting `exclusive`, through SGLang's real scheduler.

Every engine here checks the pages, the window and the state of each prefix that it computes on.
"""

from __future__ import annotations

import sglang_engine  # isort: split

import functools
import logging
import random
import re
import threading
import zlib
from array import array
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

import prometheus_client
import pytest
import torch
from conftest import eventually
from hostile_fields import KVTIER_FIELD, fuzzed
from launcher import BINARY, Node
from sglang.srt import runtime_context
from sglang.srt.managers.io_struct import OpenSessionReqInput, SessionParams
from sglang.srt.mem_cache.base_prefix_cache import EvictParams
from sglang_engine import PAGE_BYTES, PAGE_TOKENS, in_parent, metrics, on_ranks
from test_session_tracker import block_priorities

from kvtier.sglang import exclusive as exclusive_cache

MODELS = list(sglang_engine.MODELS)
DEVICE_PAGES = 256
NOT_STORED = {"kvtier": {"store": False}}
NAN = -1  # as bfloat16

each_model = pytest.mark.parametrize("model", MODELS)
each_mode = pytest.mark.parametrize("exclusive", [False, True], ids=["inclusive", "exclusive"])


def text(seed: int, pages: int) -> list[int]:
    return random.Random(seed).choices(range(10, 20_000), k=pages * PAGE_TOKENS)


class Server:
    """One rank of an engine, whose model stamps each page and state with the rank and the tokens up to its end.

    Attributes:
        nan_at: What the model ends with NaN: ("page" or "state", the number of pages up to its end).
        offset: Is added to the stamps, which makes them finite but wrong.
        saves: The keys of each save that the linker has queued.
    """

    def __init__(self, node: Node, model: str, exclusive: bool, flags: str = "", **settings: Any) -> None:
        flags = f"--chunked-prefill-size 1024 --swa-full-tokens-ratio 0.5 {flags}"
        extra = {"exclusive": exclusive} | settings
        self.engine = sglang_engine.start(BINARY, node, model, DEVICE_PAGES, more=flags, extra=extra)
        self.engine.forward = self._forward
        self.linker = self.engine.cache.linker.cache_linker
        self.nan_at: tuple[str, int] | None = None
        self.offset = 0
        self.saves: list[list[str]] = []
        self._hits: dict[str, int] = {}  # cached pages by request, in the order of their first forward passes

        pool = self.engine.allocator.get_kvcache()
        self._pages = _words(getattr(pool, "full_kv_pool", pool).k_buffer[0])
        self._windows = _words(pool.swa_kv_pool.k_buffer[0]) if model == "window" else None
        self._states = (
            _words(self.engine.allocator.state.pool.mamba_cache.temporal[0]) if model == "recurrent" else None
        )

        append = self.linker._saves._append

        def record(save: Any, *args: Any) -> None:
            self.saves.append(save.chain.keys[save.chain.first :])
            append(save, *args)

        self.linker._saves._append = record

    def _stamps(self, tokens: Sequence[int]) -> torch.Tensor:
        """Return the stamp of each whole page."""
        stamps, digest = [], self.engine.rank
        for end in range(PAGE_TOKENS, len(tokens) + 1, PAGE_TOKENS):
            digest = zlib.crc32(array("q", tokens[end - PAGE_TOKENS : end]), digest)
            stamps.append(digest % 16_000)
        return torch.tensor(stamps, dtype=torch.int16)

    def _forward(self, batch: Any) -> None:
        for row, request in enumerate(batch.reqs):
            tokens = [*request.origin_input_ids, *request.output_ids][: int(batch.seq_lens_cpu[row])]
            stamps = self._stamps(tokens)
            slots = self.engine.scheduler.req_to_token_pool.req_to_token[batch.req_pool_indices[row]]
            slots = slots[PAGE_TOKENS - 1 : len(tokens) : PAGE_TOKENS].long()  # each page's last token
            is_prefill = batch.forward_mode.is_extend()
            cached = (batch.prefix_lens[row] if is_prefill else len(tokens) - 1) // PAGE_TOKENS
            if request.rid not in self._hits:
                self._hits[request.rid] = cached
                if cached and self.nan_at is None and not self.offset:
                    self._check(request, slots[:cached], stamps[:cached])

            self._pages[slots[cached:]] = stamps[cached:, None] + self.offset
            if self._windows is not None:
                self._windows[self._in_window(slots[cached:]), 0] = stamps[cached:] + self.offset
            kind, pages = self.nan_at or ("", 0)
            if kind == "page" and cached < pages <= len(stamps):
                self._pages[slots[pages - 1]] = NAN

            if self._states is not None and is_prefill and batch.mamba_track_mask[row]:
                tracked = int(batch.mamba_track_seqlens[row]) // PAGE_TOKENS
                state = batch.mamba_track_indices[row]
                self._states[state] = NAN if self.nan_at == ("state", tracked) else stamps[tracked - 1] + self.offset

    def _in_window(self, slots: torch.Tensor) -> torch.Tensor:
        return self.engine.allocator.translate_loc_from_full_to_swa(slots).long()

    def _check(self, request: Any, slots: torch.Tensor, stamps: torch.Tensor) -> None:
        assert torch.equal(self._pages[slots, 0], stamps), "wrong page"
        if self._windows is not None:
            assert self._windows[self._in_window(slots[-1:]), 0] == stamps[-1], "wrong window"
        if self._states is not None:
            cache = self.engine.cache
            (mamba,) = (component for component in cache.components if component.is_mamba)
            state = cache.tree_core.get_component_device_value(request.last_node, mamba)
            assert self._states[state, 0] == stamps[-1], "wrong state"

    def hit(self, tokens: list[int], **fields: Any) -> int:
        """Run a request, and return how many of its pages the engine has not computed."""
        self.engine.prefill([*tokens, 5, 5], **fields)
        return next(reversed(self._hits.values()))

    def stored(self, tokens: list[int]) -> int:
        """Empty the engine's own cache, and return how many pages of a prompt it then gets from the node."""
        self.engine.flush()
        return self.hit(tokens, custom_params=NOT_STORED)

    def displace(self, **fields: Any) -> None:
        """Make SGLang evict everything, with requests that store nothing."""
        for _ in range(DEVICE_PAGES // 30 + 2):
            self.hit(text(1000 + len(self._hits), 30), custom_params=NOT_STORED, **fields)

    def restart_node(self) -> None:
        """Restart the node, which has no disk, and wait until the linker has noticed."""
        client = self.linker._client
        self.engine.step()
        attachment = client.attachment
        in_parent("restart")
        eventually("a new attachment", lambda: client.attached and client.attachment != attachment)

    def purge(self) -> None:
        client = self.linker._client
        self.engine.step()
        before = client.latest_purge()
        in_parent("purge")
        eventually("the purge's notice", lambda: client.latest_purge() != before)


def _words(buffer: torch.Tensor) -> torch.Tensor:
    return buffer.view(torch.int16).flatten(1)


Run = Callable[..., Any]


@pytest.fixture
def node(request: Any) -> Iterator[Node]:
    with sglang_engine.node(BINARY, ram=getattr(request, "param", "256MiB")) as started:
        yield started


@pytest.fixture
def run(node: Node) -> Run:
    """Run a function of a Server on each rank of a new engine. Returns the result, on which the ranks must agree."""

    def restart() -> None:
        node.kill()
        node.start()

    actions = {"restart": restart, "purge": node.purge, "freeze": node.freeze, "thaw": node.thaw}

    def run(scenario: Callable[[Server], Any], *args: Any, ranks: int = 1, **settings: Any) -> Any:
        def on_rank() -> Any:
            server = Server(node, *args, **settings)
            return scenario(server), server.saves

        first, *others = on_ranks(ranks, on_rank, actions=actions)
        assert all(other == first for other in others), "the ranks have other results, or have queued other saves"
        return first[0]

    return run


def counter(name: str) -> float:
    return prometheus_client.REGISTRY.get_sample_value(f"sglang:kvtier_{name}_total") or 0


SYSTEM = text(1, 25)


# What the engine has, the node can get.


@each_mode
@pytest.mark.parametrize("model", ["window", "recurrent"])
def test_shared_prompt_is_stored_with_its_window_or_state(run: Run, model: str, exclusive: bool) -> None:
    def scenario(server: Server) -> int:
        for seed in range(100, 103):
            server.hit(SYSTEM + text(seed, 5))
        return server.stored(SYSTEM + text(110, 5))

    assert run(scenario, model, exclusive) == 25


@each_mode
@each_model
def test_new_pages_do_not_lie_behind_a_gap_after_a_restart(run: Run, model: str, exclusive: bool) -> None:
    def scenario(server: Server) -> list[int]:
        for seed in range(100, 103):
            server.hit(SYSTEM + text(seed, 5))
        server.restart_node()
        assert server.hit(SYSTEM + text(110, 20)) == 25
        if exclusive:  # the node gets the prefix only when the engine is about to lose it
            server.displace()
        return [server.stored(SYSTEM + text(110, 20)), server.stored(SYSTEM + text(111, 20))]

    assert run(scenario, model, exclusive) == [45, 25]


@each_model
@pytest.mark.parametrize("fields", [{}, {"priority": 10}], ids=str)
def test_only_a_priority_duplicates_what_an_exclusive_engine_holds(run: Run, model: str, fields: Any) -> None:
    def scenario(server: Server) -> int:
        server.hit(text(1, 20), session_id="chat")
        server.restart_node()  # like an eviction of all that the engine holds
        conversation = text(1, 20) + text(2, 10)
        assert server.hit(conversation, session_id="chat", custom_params={"kvtier": fields}) == 20
        return server.stored(conversation)

    assert run(scenario, model, True, ranks=2, trust_requests=True) == (30 if fields else 0)


@each_model
@each_mode
@pytest.mark.parametrize("session", [None, "chat"])
def test_priority_covers_a_hit_that_adds_no_page(
    run: Run, node: Node, model: str, exclusive: bool, session: str | None
) -> None:
    def scenario(server: Server) -> None:
        prompt = [*text(1, 20), 7]
        server.hit(prompt)
        server.restart_node()  # like an eviction of all that the engine holds
        assert server.hit(prompt, session_id=session, custom_params={"kvtier": {"priority": 10}}) == 20
        eventually("the priority", lambda: list(block_priorities(node).values()) == [10] * 20)

    run(scenario, model, exclusive, trust_requests=True)


def test_prefix_is_offered_once_per_request_and_not_copied(run: Run, node: Node) -> None:
    def scenario(server: Server) -> list[int]:
        server.hit(SYSTEM)
        server.saves.clear()
        server.hit(SYSTEM + text(2, 40))
        return [len(save) for save in server.saves]

    assert run(scenario, "dense", False) == [25, 16, 16, 8]
    assert sum(metrics(node, "kvtier_cache_written_bytes_total").values()) == 65 * PAGE_BYTES


# The two caches add up.


def fill_and_return(server: Server, conversations: int, together: int = 1) -> float:
    """Let conversations of 30 pages take turns, and return the share of their pages that hit in the last round."""
    prompts = [[*text(seed, 30), 5, 5] for seed in range(conversations)]
    for _ in range(2):
        computed = 0
        for first in range(0, conversations, together):
            computed += server.engine.prefill(*prompts[first : first + together]) // PAGE_TOKENS
    return 1 - computed / (30 * conversations)


@pytest.mark.parametrize("node", ["16MiB"], indirect=True)
@pytest.mark.parametrize(("exclusive", "together"), [(False, 1), (True, 1), (True, 2)])
def test_caches_add_up(run: Run, exclusive: bool, together: int) -> None:
    """The node has room for 378 pages and the engine for 256. The conversations have 480."""
    scenario = functools.partial(fill_and_return, conversations=16, together=together)
    share = run(scenario, "dense", exclusive, staging_bytes=1 << 20)
    assert share == 1 if exclusive else share < 0.8


@each_model
def test_pages_are_saved_again_when_the_engine_evicts_them(run: Run, model: str) -> None:
    def scenario(server: Server) -> tuple[list[int], float]:
        prompts = [SYSTEM + text(seed, 20) for seed in range(4)]
        for prompt in prompts:
            server.hit(prompt)
        server.restart_node()  # like an eviction of all that the engine holds
        server.displace()
        return [server.stored(prompt) for prompt in prompts], counter("unsaved_blocks")

    assert run(scenario, model, True, ranks=2) == ([45] * 4, 0)


def test_what_a_load_displaces_is_saved(run: Run) -> None:
    def scenario(server: Server) -> list[int]:
        held, long = [text(seed, 30) for seed in range(7)], text(9, 200)
        server.hit(long)
        server.engine.flush()
        server.saves.clear()
        for prompt in held:
            server.hit(prompt)
        evicted = [bytes.fromhex(key) for save in server.saves for key in save]  # as by a full node
        server.linker._client.drop(server.linker._transfers._link.namespace(), evicted)
        assert server.hit(long) == 200
        return [server.stored(prompt) for prompt in held[:4]]

    assert run(scenario, "dense", True) == [30] * 4


def test_streaming_session_is_served_beside_evictions(run: Run) -> None:
    """Such a session locks its prompt, and its requests match a stand-in for a tree node."""

    def scenario(server: Server) -> int:
        session = OpenSessionReqInput(capacity_of_str_len=100_000, session_id="s", streaming=True)
        server.engine.scheduler.open_session(session)
        server.hit(text(1, 100), session_params=SessionParams(id="s"))
        server.hit(text(2, 30))
        server.restart_node()
        server.displace()
        assert server.hit(text(3, 5), session_params=SessionParams(id="s")) == 100
        return server.hit(text(2, 30))

    assert run(scenario, "dense", True) == 30


@pytest.mark.parametrize("node", ["16MiB"], indirect=True)
@pytest.mark.parametrize("model", ["window", "recurrent"])
def test_full_node_keeps_the_window_or_state_of_a_shared_prompt(run: Run, node: Node, model: str) -> None:
    """One conversation keeps the prompt's attention pages in use, while SGLang drops its window or state."""

    def scenario(server: Server) -> int:
        for seed in range(700, 704):  # so that the node evicts every marked block at once
            server.hit(text(seed, 100))
        server.engine.flush()

        for seed in range(100, 103):
            server.hit(SYSTEM + text(seed, 5))
        conversation = SYSTEM + text(100, 5)
        for turn in range(30):
            conversation += text(500 + turn, 6)
            server.hit(conversation)
        server.displace()
        return server.stored(SYSTEM + text(110, 5))

    assert run(scenario, model, True, staging_bytes=1 << 20) == 25
    assert any("engine_held" in name for name in metrics(node, "kvtier_tier_evictions_total"))


def hold_back_saves(server: Server) -> None:
    """Let no save end, as if the node were slow but still responding."""
    server.linker._saves.count_completed = lambda: 0


def test_slow_saves_leave_the_engine_room_for_misses(run: Run) -> None:
    def scenario(server: Server) -> int:
        for seed in range(25):
            server.hit(text(seed, 10))
        hold_back_saves(server)
        requests = [server.engine.submit(text(200 + seed, 28), custom_params=NOT_STORED) for seed in range(8)]
        for _ in range(100):
            server.engine.step()
        return sum(request.finished() for request in requests)

    assert run(scenario, "dense", True) == 8


@each_mode
def test_requests_wait_while_slow_saves_hold_all_states(run: Run, exclusive: bool) -> None:
    def scenario(server: Server) -> None:
        hold_back_saves(server)
        requests = []
        for seed in range(40):
            requests.append(server.engine.submit([*text(seed, 2), 5]))
            server.engine.step()
            server.engine.step()
        assert not requests[-1].finished()

        del server.linker._saves.count_completed
        server.hit(text(50, 2))
        assert all(request.output_ids for request in requests)

    run(scenario, "recurrent", exclusive)


@pytest.mark.parametrize("policy", ["lru", "lfu"])
def test_any_eviction_saves_its_pages(run: Run, policy: str) -> None:
    def scenario(server: Server) -> tuple[int, float]:
        server.hit(text(1, 30))
        server.restart_node()
        server.engine.cache.evict(EvictParams(num_tokens=30 * PAGE_TOKENS))
        assert counter("eviction_wait_seconds") > 0
        return server.stored(text(1, 30)), counter("unsaved_blocks")

    assert run(scenario, "dense", True, f"--radix-eviction-policy {policy}") == (30, 0)


@each_model
def test_copy_that_ends_after_its_slots_are_reused_is_not_committed(run: Run, node: Node, model: str) -> None:
    """The scheduler gives up while the node has reserved staging memory, and the first copy is about to begin."""

    def scenario(server: Server) -> float:
        server.hit(text(1, 30))
        server.restart_node()
        copier = server.linker._transfers._saver._copier
        is_copying, may_copy = threading.Event(), threading.Event()
        copy = copier.save
        copier.save = lambda *args: (is_copying.set(), may_copy.wait(), copy(*args))
        wait = exclusive_cache.futures.wait
        exclusive_cache.futures = SimpleNamespace(wait=lambda saves, _: (is_copying.wait(), wait(saves, 0))[1])

        server.engine.cache.evict(EvictParams(num_tokens=30 * PAGE_TOKENS))
        server.hit(text(2, 200), custom_params=NOT_STORED, settle=False)
        may_copy.set()
        server.engine.flush()
        return counter("unsaved_blocks")

    assert run(scenario, model, True) == 30
    assert not metrics(node, "kvtier_cache_written_bytes_total")


def test_evictions_of_one_step_share_its_wait_for_a_frozen_node(run: Run) -> None:
    """The clock is fake, and advances by each wait's timeout."""
    default_wait = exclusive_cache._MAX_STEP_WAIT

    def scenario(server: Server) -> list[float]:
        for seed in range(6):
            server.hit(text(seed, 10))
        server.engine.step()
        in_parent("freeze")

        timeouts: list[float] = []
        wait = exclusive_cache.futures.wait
        exclusive_cache._MAX_STEP_WAIT = default_wait
        exclusive_cache.time = SimpleNamespace(monotonic=lambda: sum(timeouts))
        exclusive_cache.futures = SimpleNamespace(wait=lambda saves, limit: (timeouts.append(limit), wait(saves, 0))[1])

        waits = []
        for _ in range(2):
            before = sum(timeouts)
            for _ in range(3):
                server.engine.cache.evict(EvictParams(num_tokens=10 * PAGE_TOKENS))
            waits.append(sum(timeouts) - before)
            server.engine.step(settle=False)
        assert counter("unsaved_blocks") == 60
        return waits

    assert all(0 < wait <= 0.5 for wait in run(scenario, "dense", True, ranks=2))


@pytest.mark.parametrize("node", ["16MiB"], indirect=True)
def test_flush_ends_the_marks(run: Run) -> None:
    """The oldest conversations must go, and not those that the engine held before the flush."""

    def scenario(server: Server) -> int:
        for seed in range(12):
            server.hit(text(seed, 30))
        server.engine.flush()
        server.hit(text(20, 100))
        return min(server.stored(text(seed, 30)) for seed in range(7, 12))

    assert run(scenario, "dense", True, staging_bytes=1 << 20) == 30


# Saving again is as safe as the first save.


@each_mode
@pytest.mark.parametrize(
    ("later_request", "pages"),
    [(None, 0), (NOT_STORED, 0), ({}, 25)],
    ids=["unused", "used without storing", "used"],
)
def test_only_a_request_after_a_purge_stores_again(run: Run, exclusive: bool, later_request: Any, pages: int) -> None:
    def scenario(server: Server) -> int:
        server.hit(SYSTEM + text(2, 10))
        server.purge()
        if later_request is not None:
            assert server.hit(SYSTEM + text(3, 10), custom_params=later_request) == 25
        server.displace()
        return server.stored(SYSTEM + text(2, 10))

    assert run(scenario, "dense", exclusive, ranks=2) == pages


@each_mode
def test_request_without_a_lookup_stores_again_after_a_purge(run: Run, exclusive: bool) -> None:
    def scenario(server: Server) -> int:
        server.hit(SYSTEM)
        server.purge()
        server.hit(SYSTEM)
        server.displace()
        return server.stored(SYSTEM)

    assert run(scenario, "dense", exclusive) == 25


@each_mode
def test_request_that_began_before_a_purge_stores_nothing(run: Run, exclusive: bool) -> None:
    def scenario(server: Server) -> int:
        server.hit(SYSTEM)
        request = server.engine.submit(SYSTEM + text(2, 60))
        server.purge()
        assert not request.finished()
        server.displace()
        return server.stored(SYSTEM + text(2, 60))

    assert run(scenario, "dense", exclusive) == 0


@each_mode
@each_model
def test_request_that_forbids_storing_neither_adds_nor_loses_pages(run: Run, model: str, exclusive: bool) -> None:
    def scenario(server: Server) -> list[int]:
        shared, private = text(2, 30), text(2, 30)[: 20 * PAGE_TOKENS] + text(3, 20)
        server.hit(shared)
        server.hit(private, custom_params=NOT_STORED)  # splits a tree node
        if exclusive:
            server.restart_node()
        server.displace()
        return [server.stored(shared), server.stored(private)]

    shared, private = run(scenario, model, exclusive)
    assert shared == 30
    assert private <= 20


@each_mode
def test_pages_of_older_weights_are_not_saved_again(run: Run, node: Node, exclusive: bool) -> None:
    def scenario(server: Server) -> None:
        server.hit(SYSTEM)
        server.restart_node()
        runtime_context.get_context().override("test", weight_version="2")
        server.hit(SYSTEM + text(2, 10))
        server.displace()
        server.engine.flush()

    run(scenario, "dense", exclusive)
    assert not metrics(node, "kvtier_cache_written_bytes_total")


@each_mode
@pytest.mark.parametrize("is_found", ["by the first save", "by the second save"])
def test_nothing_is_saved_again_from_a_nan_on(run: Run, node: Node, exclusive: bool, is_found: str) -> None:
    """Rank 1 computes a NaN in page 10, and both ranks compute finite but wrong pages after page 16."""
    prompt = text(2, 120)  # so long that its end is saved again well before its start

    def compute_fault(server: Server) -> None:
        if is_found == "by the second save":  # the first one copies nothing, because the node has the pages
            server.hit(prompt[: 16 * PAGE_TOKENS])
            server.engine.flush()
            server.linker.submit_lookup = sglang_engine.nothing
        server.nan_at = ("page", 10 if server.engine.rank == 1 else 0)
        server.hit(prompt[: 16 * PAGE_TOKENS])
        server.restart_node()
        is_seen_in_time = is_found == "by the first save" or not exclusive  # which offers no prefix
        if is_seen_in_time:
            server.offset = 1
            server.hit(prompt)
        server.displace()
        server.engine.flush()  # waits for the discards

    run(compute_fault, "dense", exclusive, ranks=2)
    assert sum(metrics(node, 'kvtier_tier_bytes{state="page",tier="ram"}').values()) == 2 * 9 * PAGE_BYTES

    def fill_the_gap(server: Server) -> list[int]:
        before = server.hit(prompt[: 16 * PAGE_TOKENS])
        return [before, server.stored(prompt)]

    assert run(fill_the_gap, "dense", exclusive, ranks=2) == [9, 16]


@each_mode
def test_nan_in_a_shared_prompts_state_discards_it_on_all_ranks(run: Run, exclusive: bool) -> None:
    def compute_fault(server: Server) -> bool:
        server.hit(SYSTEM + text(100, 5))
        server.nan_at, server.offset = (("state", 25), 0) if server.engine.rank == 1 else (None, 1)
        server.hit(SYSTEM + text(101, 5))
        server.displace()
        return bool(server.linker._saves._faulty_keys)

    assert run(compute_fault, "recurrent", exclusive, ranks=2), "all ranks know of the fault"

    def complete_the_state(server: Server) -> int:
        for seed in range(102, 105):
            server.hit(SYSTEM + text(seed, 5))
        return server.stored(SYSTEM + text(110, 5))

    assert run(complete_the_state, "recurrent", exclusive, ranks=2) == 25


@each_mode
def test_recomputed_pages_are_saved_after_a_nan(run: Run, exclusive: bool) -> None:
    def scenario(server: Server) -> int:
        server.nan_at = ("page", 10)
        server.hit(text(2, 40))
        server.displace()
        server.nan_at = None
        server.hit(text(2, 40))
        return server.stored(text(2, 40))

    assert run(scenario, "dense", exclusive) == 40


def give_up_evictions_during_their_saves(server: Server) -> None:
    """Make an eviction wait only until a save has called the node. One that is revoked earlier would end at once."""
    client, has_called = server.linker._client, threading.Event()
    reserve, wait_for_saves = client.reserve, exclusive_cache.ExclusiveCache._wait_for_saves

    def signal_and_reserve(*args: Any, **options: Any) -> Any:
        has_called.set()
        return reserve(*args, **options)

    def wait_for_call(cache: Any) -> None:
        wait_for_saves(cache)
        if cache._leaving:
            eventually("a save's call", has_called.is_set)

    client.reserve = signal_and_reserve
    exclusive_cache.ExclusiveCache._wait_for_saves = wait_for_call
    exclusive_cache._MAX_STEP_WAIT = 0


@each_mode
def test_repeated_save_keeps_the_engine_from_releasing_its_memory(run: Run, exclusive: bool) -> None:
    """SGLang flushes, updates its weights and releases its memory only when it is idle."""

    def scenario(server: Server) -> None:
        scheduler = server.engine.scheduler
        server.hit(SYSTEM)
        server.engine.step()
        in_parent("freeze")
        before = len(server.saves)
        if exclusive:
            give_up_evictions_during_their_saves(server)
            server.hit(text(3, 240), custom_params=NOT_STORED, settle=False)  # evicts the prompt
        else:
            server.hit(SYSTEM, settle=False)
        assert len(server.saves) > before
        assert not scheduler.is_fully_idle()

        in_parent("thaw")
        server.engine.step()
        assert scheduler.is_fully_idle()
        assert server.engine.cache.protected_size() == 0

    run(scenario, "dense", exclusive)


@each_mode
@each_model
@pytest.mark.parametrize("fault", ["hang", "restart"])
def test_two_ranks_serve_while_the_node_fails(run: Run, model: str, exclusive: bool, fault: str) -> None:
    """The linker has its default timeouts, and the ranks notice the fault at different times."""
    default_wait = exclusive_cache._MAX_STEP_WAIT

    def scenario(server: Server) -> None:
        exclusive_cache._MAX_STEP_WAIT = default_wait
        rng = random.Random(1)
        conversations = [SYSTEM + text(seed, 10) for seed in range(12)]

        def serve(turns: int, settle: bool) -> None:
            for turn in range(turns):
                chosen = rng.sample(range(len(conversations)), 2)
                for number in chosen:
                    conversations[number] = conversations[number] + text(rng.randrange(1 << 30), 2)
                params = NOT_STORED if turn % 5 == 4 else None
                server.engine.prefill(*([*conversations[n], 5] for n in chosen), settle=settle, custom_params=params)

        serve(10, settle=True)
        in_parent("freeze" if fault == "hang" else "restart")
        serve(10, settle=False)
        if fault == "hang":
            in_parent("thaw")
        serve(10, settle=False)

        server.engine.flush()
        assert server.engine.cache.protected_size() == 0

    run(scenario, model, exclusive, ranks=2, stall_timeout=0.25, fetch_timeout=2)


@each_mode
def test_no_request_field_stops_the_scheduler(run: Run, exclusive: bool) -> None:
    def scenario(server: Server) -> int:
        for seed, fields in enumerate(fuzzed(KVTIER_FIELD, 20), 100):
            server.hit(text(seed, 2), session_id="talk", custom_params={"kvtier": fields})
        server.hit(SYSTEM)
        return server.stored(SYSTEM)

    assert run(scenario, "dense", exclusive, trust_requests=True) == 25


# The warning about a node that is smaller than the GPUs' own cache.


@pytest.mark.parametrize(
    ("model", "ranks", "flags", "exclusive", "expected_mib"),
    [
        ("dense", 1, "", False, None),
        ("dense", 2, "", False, 24),
        ("dense", 2, "", True, None),
        ("dense", 2, "--attn-dp-size 2", False, 24),  # the first replica has both heads, and is too large alone
        ("recurrent", 1, "", False, 21),  # the pages alone would fit
    ],
)
def test_small_node_is_reported_once(
    model: str, ranks: int, flags: str, exclusive: bool, expected_mib: int | None
) -> None:
    def scenario(node: Node) -> list[str]:
        with mock.patch.object(logging.getLogger("kvtier"), "warning") as warn:
            pages = (12 << 20) // PAGE_BYTES
            engine = sglang_engine.start(BINARY, node, model, pages, more=flags, extra={"exclusive": exclusive})
            transfers = engine.cache.linker.cache_linker._transfers
            transfers._lookup_threads.shutdown()  # waits for the registration
        return [call.args[0] % call.args[1:] for call in warn.call_args_list]

    with sglang_engine.node(BINARY, ram="16MiB") as node:
        logged = "\n".join(line for lines in on_ranks(ranks, scenario, node) for line in lines)
    sizes = [int(size) for size in re.findall(r"can store 16.0 MiB .* at least (\d+)", logged)]
    assert sizes == ([expected_mib] if expected_mib else [])
