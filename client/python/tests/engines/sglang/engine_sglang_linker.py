"""Tests the linker on SGLang's real pools and radix tree, in configurations that no CPU server runs."""

from __future__ import annotations

import sglang_ranks  # isort: split

import contextlib
import dataclasses
import json
import logging
import random
import threading
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import prometheus_client
import pytest
import torch
from conftest import chain_lengths, eventually, lease_count, local_client, query_errors, token_counts
from hostile_fields import KVTIER_FIELD, ODD_VALUES, assert_not_forged, fuzzed
from launcher import ROOT, Node, Nodes
from sglang.srt import runtime_context
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper
from sglang.srt.server_args import ServerArgs
from sglang_ranks import PAGE, Engine, attention_pool, model_config
from test_session_tracker import block_priorities, find_session, session_ttl, start_two_nodes

import kvtier
from kvtier.sglang import keys, release, weights
from kvtier.sglang.device_pools import DevicePools
from kvtier.sglang.transfers import Found

KINDS = ("gqa", "mla", "indexer", "window", "states", "states and mla", "gqa draft", "mla draft")


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with contextlib.closing(Nodes()) as nodes:
        yield nodes(http_listen="127.0.0.1:0", ram="512MiB")


@pytest.fixture
def model(request: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Publish SGLang's settings, with a model name that no other test uses."""
    monkeypatch.setattr(keys, "_clear_count", 0)
    monkeypatch.setattr(weights, "_state", weights._State())
    name = f"org/{request.node.name}"
    settings = {"page_size": PAGE, "device": "cpu", "unified_cache_external_linker_config": {}}
    with (
        runtime_context.get_context().override_server_args(model_path=name, **settings),
        runtime_context.get_parallel().override(dp_rank=None),  # every scheduler publishes this when it starts
    ):
        yield name


@pytest.fixture
def engines(model: str) -> Iterator[Callable[..., Engine]]:
    with contextlib.ExitStack() as stack:
        yield lambda *args, **settings: stack.enter_context(contextlib.closing(Engine(*args, **settings)))


def prompt(pages: int) -> list[int]:
    """Return a random prompt of which the given number of pages can be reused."""
    return random.choices(range(50_000), k=pages * PAGE + 5)


def parts_of(engine: Engine) -> list[tuple[int, ...]]:
    return [part.ranks for part in engine.ranks[0].linker._transfers._link.layout.parts]


def raise_error(*_: Any, **__: Any) -> None:
    raise RuntimeError("injected")


def test_ranks_on_separate_nodes_are_reported(
    node: Node, nodes: Nodes, engines: Callable[..., Engine], monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    servers, rank = iter([node, node, node, nodes()]), sglang_ranks.Rank
    monkeypatch.setattr(sglang_ranks, "Rank", lambda _, *args: rank(next(servers), *args))
    for is_split in False, True:
        release.disabled_gauge().set(0)
        engines(node, heads=(0, 1))
        eventually("the comparison", lambda: all(t.name != "kvtier-sharing" for t in threading.enumerate()))
        assert ("are not in one cluster" in caplog.text) == is_split
        assert prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_disabled") == is_split
    release.disabled_gauge().set(0)


@pytest.mark.parametrize("heads", [(0,), (0, 1)], ids=["TP=1", "TP=2"])
@pytest.mark.parametrize("kind", KINDS)
def test_another_engine_restores_the_bytes(engines: Any, node: Node, failures: Any, kind: str, heads: Any) -> None:
    writer, reader = engines(node, kind, heads), engines(node, kind, heads)
    first_turn = prompt(4)
    second_turn = first_turn + prompt(3)
    reader.compute(prompt(2))  # so that the engines use different slots
    assert reader.restore(first_turn) == 0

    writer.compute(first_turn)
    assert reader.restore(second_turn) == 4 * PAGE
    writer.compute(second_turn)
    assert reader.restore(second_turn) == 7 * PAGE, "the load continues a prefix in SGLang's cache"
    assert not failures()


def test_state_above_the_page_limit_is_divided(engines: Any, node: Node, failures: Any, caplog: Any) -> None:
    caplog.set_level("INFO", "kvtier")
    engine, tokens = engines(node, "states of 48 Qwen3.5-27B layers", staging_bytes=0, fetch_timeout=60), prompt(4)
    engine.compute(tokens)
    engine.flush()
    states = engine.ranks[0]._allocator.state.pool.mamba_cache
    for buffer in (states.temporal, *states.conv):
        buffer.zero_()
    assert engine.restore(tokens) == 4 * PAGE
    assert len(parts_of(engine)) == 1 + 5
    assert "kvtier: caching" in caplog.text
    assert not failures()


def test_refused_layout_is_reported(engines: Any, node: Node, failures: Any, caplog: Any) -> None:
    """A state within the limit stays one page, which keeps its namespace. This node is too small for it."""
    caplog.set_level("INFO", "kvtier")
    engine = engines(node, "states of 24 Qwen3.5-27B layers")
    assert len(parts_of(engine)) == 2
    eventually("a warning", lambda: "raise --ram" in caplog.text)
    assert failures() == ["registering the KV cache layout"]
    assert "its layout was refused" in node.status()
    assert "kvtier: caching" not in caplog.text

    engine.close()
    eventually("the warning to end", lambda: "its layout was refused" not in node.status())


def test_state_is_restored_only_where_it_was_stored(engines: Any, node: Node) -> None:
    writer, reader = engines(node, "states"), engines(node, "states")
    tokens = prompt(8)
    for pages in (2, 5, 8):
        writer.compute(tokens[: pages * PAGE + 1])
    reader.enqueue(tokens[: 7 * PAGE + 1])
    (prefetch,) = reader.ranks[0].cache.linker.prefetches.values()
    assert prefetch.lookup_future.result() == [2, 5]
    assert reader.restore(tokens[: 7 * PAGE + 1]) == 5 * PAGE


@pytest.mark.parametrize(
    ("kind", "family", "device", "heads", "parts"),
    [
        ("mla", "", "cpu", (0, 1), [(0, 1)]),
        ("indexer", "", "cpu", (0, 1), [(0, 1)]),
        ("mla draft", "", "cpu", (0, 1), [(0,), (1,), (0, 1)]),
        ("one head", "Llama", "cuda", (0, 0, 1, 1), [(0, 1), (2, 3)]),
        ("one head", "Llama", "cpu", (0, 1, 2, 3), [(0,), (1,), (2,), (3,)]),
        ("one head", "Unlisted", "cuda", (0, 1, 0, 1), [(0,), (1,), (2,), (3,)]),
    ],
)
def test_replicated_pages_are_stored_once(
    engines: Any, node: Node, kind: str, family: str, device: str, heads: Any, parts: Any
) -> None:
    context = runtime_context.get_context()
    context.override("test", device=device, tp_size=len(heads))
    context.server_args._model_config = model_config(f"{family}ForCausalLM", kv_heads=2)
    writer, reader = engines(node, kind, heads), engines(node, kind, heads)
    assert parts_of(writer) == parts
    for tokens in (prompt(3), prompt(3)):  # the ranks take turns
        writer.compute(tokens)
        assert reader.restore(tokens) == 3 * PAGE


def test_comparison_detects_swapped_heads(engines: Any, node: Node) -> None:
    tokens = prompt(2)
    engines(node, "gqa", (0, 1)).compute(tokens)
    with pytest.raises(AssertionError, match="wrong bytes"):
        engines(node, "gqa", (1, 0)).restore(tokens)


def test_different_engines_share_nothing(engines: Any, node: Node) -> None:
    tokens = prompt(2)
    engines(node).compute(tokens)
    others = {
        "size": engines(node, heads=(0, 1)),
        "shape": engines(node, pool=attention_pool(heads=1, head_dim=32)),
        "type": engines(node, pool=attention_pool(dtype=torch.float16)),
        "draft": engines(node, "gqa draft"),
        "salt": engines(node, salt="x"),
        "revision": engines(node, revision="2"),
    }
    assert not [difference for difference, engine in others.items() if engine.restore(tokens)]
    assert [engines(node).restore(tokens, salt=salt) for salt in ("a", None)] == [0, 2 * PAGE]


def test_ranks_count_each_token_once(engines: Any, node: Node, model: str) -> None:
    tokens = prompt(10)
    engines(node, "gqa", (0, 1)).compute(tokens[: 4 * PAGE])
    assert engines(node, "gqa", (0, 1)).restore(tokens) == 4 * PAGE
    eventually("the counts", lambda: token_counts(node, model) == (4 * PAGE, 10 * PAGE))


@pytest.mark.parametrize(
    "target",
    ["_transfers._loader._locate_pages", "_transfers._pools.block_ids", "_transfers.load", "_transfers.lookup"],
)
def test_failed_read_on_one_rank_recomputes(engines: Any, node: Node, failures: Any, target: str) -> None:
    tokens = prompt(4)
    engines(node, "gqa", (0, 1)).compute(tokens)
    reader = engines(node, "gqa", (0, 1))
    free_slots = reader.on_ranks(lambda rank: rank._allocator.available_size())
    with break_method(reader.ranks[1].linker, target):
        assert reader.restore(tokens) == 0
    assert len(failures()) == 1
    assert reader.on_ranks(lambda rank: rank._allocator.available_size()) == free_slots
    assert reader.restore(tokens) == 4 * PAGE


@pytest.mark.parametrize("target", ["_transfers._saver._copier.save", "_transfers._pools.block_ids", "_transfers.save"])
def test_failed_save_on_one_rank_is_retried(engines: Any, node: Node, failures: Any, target: str) -> None:
    tokens = prompt(4)
    writer, reader = engines(node, "gqa", (0, 1)), engines(node, "gqa", (0, 1))
    with break_method(writer.ranks[1].linker, target):
        writer.compute(tokens)
    assert (reader.restore(tokens), failures()) == (0, ["save"])
    writer.compute(tokens)
    assert reader.restore(tokens) == 4 * PAGE


@contextlib.contextmanager
def break_method(owner: Any, path: str) -> Iterator[None]:
    *attributes, method = path.split(".")
    for attribute in attributes:
        owner = getattr(owner, attribute)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, raise_error)
        yield


def test_scheduler_never_waits_for_the_node(engines: Any, nodes: Nodes) -> None:
    node = nodes()
    stored, new = prompt(4), prompt(4)
    engine = engines(node, "gqa", (0, 1))
    engine.compute(stored)
    engine.flush()

    node.freeze()
    engine.enqueue(stored)
    engine.on_ranks(lambda rank: rank.insert(rank.request(new)))
    for _ in range(20):
        assert not engine.on_ranks(sglang_ranks.Rank.is_idle)
    assert all(rank.linker._client.attached for rank in engine.ranks), "no call has timed out"

    node.kill()
    engine.settle()
    assert engine.restore(stored) == 0


def test_ranks_agree_without_another_lookup(engines: Any, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = prompt(4)
    engines(node, "gqa", (0, 1)).compute(tokens)
    reader = engines(node, "gqa", (0, 1))
    monkeypatch.setattr(reader.ranks[1].linker._transfers, "_search", lambda *_: Found([1, 2]))
    monkeypatch.setattr(type(reader.ranks[0].linker), "lookup", raise_error)
    assert reader.restore(tokens) == 2 * PAGE


def test_request_that_is_never_admitted_holds_no_lease(engines: Any, node: Node, monkeypatch: Any) -> None:
    tokens = prompt(4)
    engines(node).compute(tokens)
    reader = engines(node)
    (rank,) = reader.ranks
    copying, resume = threading.Event(), threading.Event()
    loader = rank.linker._transfers._loader
    locate = loader._locate_pages
    monkeypatch.setattr(loader, "_locate_pages", lambda *args: (copying.set(), resume.wait(60), locate(*args))[-1])
    reader.enqueue(tokens)
    (prefetch,) = rank.cache.linker.prefetches.values()
    assert (prefetch.lookup_future.result()[-1], lease_count(node)) == (4, 0)

    # An abort must not free the slots under the running copy.
    eventually("the copy", lambda: rank.is_idle() or copying.is_set())
    assert lease_count(node) == 1
    rank.cache.linker.release_request(prefetch.req.cache_request_handle)
    assert not rank.is_idle()

    # The lease ends although SGLang does not call the linker again.
    resume.set()
    eventually("the lease to end", lambda: lease_count(node) == 0)


def test_prefix_on_disk_is_loaded(engines: Any, nodes: Nodes) -> None:
    node = nodes(nvme="128MiB", http_listen="127.0.0.1:0")
    tokens = prompt(8)
    engines(node, "window").compute(tokens)
    node.stop()
    node.start()
    assert engines(node, "window", fetch_timeout=60).restore(tokens) == 8 * PAGE


def test_weight_update_hides_old_pages(engines: Any, node: Node, model: str) -> None:
    tokens = prompt(2)
    engine = engines(node)
    engine.compute(tokens)
    engine.flush()
    assert engine.restore(tokens) == 2 * PAGE, "a plain flush keeps the pages"
    assert not query_errors(node, model)

    runtime_context.get_context().override("test", weight_version="2")
    engine.flush()
    eventually("token queries to fail", lambda: "updated its weights" in query_errors(node, model))
    assert engine.restore(tokens) == 0
    engine.compute(tokens)
    engine.flush()
    assert engine.restore(tokens) == 2 * PAGE


@pytest.mark.parametrize("trusted", [False, True])
def test_session_opens_on_the_operators_terms(engines: Any, nodes: Nodes, caplog: Any, trusted: bool) -> None:
    def ignored_fields() -> float:
        return prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_ignored_fields_total")

    node, _ = start_two_nodes(nodes)
    engine = engines(node, "gqa", (0, 1), trust_requests=trusted, session_ttl=900)
    tokens, before = prompt(3), ignored_fields()
    engine.compute(tokens)
    for _ in range(2):
        engine.flush()
        engine.restore(tokens, session="talk", custom_params={"kvtier": {"priority": 70, "ttl": 5000, "mirror": True}})

    with local_client(node) as client:
        eventually("the appends", lambda: getattr(find_session(client, "talk"), "blocks", 0) == 3)
    assert session_ttl(node, "talk") == (5000 if trusted else 900)
    eventually("the priority", lambda: set(block_priorities(node).values()) == {70 if trusted else 0})
    assert ignored_fields() - before == (0 if trusted else 4)
    assert caplog.text.count("trust_requests is off") == (0 if trusted else 2)


@pytest.mark.parametrize("session", ["", "talk"])
def test_priority_covers_a_hit_from_a_peer(engines: Any, nodes: Nodes, session: str) -> None:
    first, second = start_two_nodes(nodes)
    tokens = prompt(3)
    engines(first, "gqa", (0, 1)).compute(tokens)
    there = engines(second, "gqa", (0, 1), fetch_timeout=60, trust_requests=True)

    fields = {"session": session, "custom_params": {"kvtier": {"priority": 70}}}
    eventually("a hit on the other node", lambda: there.restore(tokens, **fields) == 3 * PAGE)
    eventually("the priority", lambda: list(block_priorities(second).values()) == [70] * 3)


@pytest.mark.parametrize("trusted", [False, True])
def test_no_field_stops_a_load_or_forges_the_log(engines: Any, nodes: Nodes, caplog: Any, trusted: bool) -> None:
    caplog.set_level(logging.DEBUG, "kvtier")
    engine = engines(start_two_nodes(nodes)[0], trust_requests=trusted, fetch_timeout=60)
    tokens = prompt(2)
    engine.compute(tokens)

    cases = [{"session": "talk", "custom_params": {"kvtier": fields}} for fields in fuzzed(KVTIER_FIELD, 20)]
    for case in cases + [{"session": value} for value in ODD_VALUES]:
        engine.flush()
        assert engine.restore(tokens, **case) == 2 * PAGE, case
    assert_not_forged(caplog.text)
    assert "Traceback" not in caplog.text


def test_one_session_covers_all_ranks_and_follows_its_requests(engines: Any, nodes: Nodes, failures: Any) -> None:
    first, second = start_two_nodes(nodes)
    tokens = prompt(7)
    here = engines(first, "gqa", (0, 1))
    there = engines(second, "gqa", (0, 1), fetch_timeout=60, trust_requests=True)
    with local_client(first) as client:

        def session_is(owner: str, blocks: int) -> bool:
            session = find_session(client, "talk")
            return session is not None and (session.owner_name, session.blocks) == (owner, blocks)

        for pages in (3, 5):  # SGLang passes only the second turn's new pages
            here.compute(tokens[: pages * PAGE], session="talk")
            eventually(f"{pages} blocks", lambda pages=pages: session_is("first", pages))

        eventually("a hit on the other node", lambda: there.restore(tokens, session="talk") == 5 * PAGE)
        there.compute(tokens, session="talk")
        eventually("the session to move and grow", lambda: session_is("second", 7))
    assert "finding a page's prefix" not in failures()


def test_session_follows_a_rollout(engines: Any, nodes: Nodes, caplog: Any) -> None:
    node, _ = start_two_nodes(nodes)
    tokens = prompt(7)
    old, new = (engines(node, "gqa", (0, 1), revision=revision) for revision in ("old", "new"))
    with local_client(node) as client:

        def session_is(engine: Engine, blocks: int) -> bool:
            session, namespace = find_session(client, "talk"), engine.ranks[0].linker._transfers._link.namespace()
            return session is not None and (session.namespace, session.blocks) == (namespace.id, blocks)

        old.compute(tokens[: 3 * PAGE], session="talk")
        eventually("the first turn", lambda: session_is(old, 3))
        assert new.restore(tokens[: 5 * PAGE + 1], session="talk") == 0
        new.compute(tokens[: 5 * PAGE], session="talk")
        eventually("the session to follow", lambda: session_is(new, 5))

        # The node refuses a second change so soon, but the turn is still cached.
        old.restore(tokens, session="talk")
        old.compute(tokens, session="talk")
        eventually("the refusal", lambda: "changed its namespace less than a minute ago" in caplog.text)
        assert session_is(new, 5)
    old.flush()
    assert old.restore(tokens) == 7 * PAGE


@pytest.mark.parametrize(("salt", "extra_key"), [(None, None), ("tenant ü", None), (None, "ü"), ("a", "b")])
@pytest.mark.parametrize("kind", ["gqa", "gqa draft"])
def test_token_queries_agree_with_sglang(
    engines: Any, node: Node, model: str, kind: str, salt: str | None, extra_key: str | None
) -> None:
    tokens = prompt(3)
    engines(node, kind, engine_url="http://engine:1").compute(tokens, salt=salt, extra_key=extra_key)
    query = {"model": model, "block_size": PAGE, "token_ids": tokens, "cache_salt": salt, "extra_key": extra_key}
    url = f"http://127.0.0.1:{node.http_port}/query"
    request = urllib.request.Request(url, json.dumps(query).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        assert json.load(response)["default"]["engine:1"]["longest_matched"] == 3 * PAGE


@pytest.mark.parametrize("cause", ["version", "interface"])
def test_untested_release_runs_without_the_cache(
    engines: Any, node: Node, monkeypatch: pytest.MonkeyPatch, caplog: Any, cause: str
) -> None:
    tokens = prompt(2)
    engines(node).compute(tokens)
    if cause == "version":
        monkeypatch.setattr("sglang.__version__", "1.0.2")
    else:
        monkeypatch.delattr(UnifiedCacheLinkerWrapper, "_start_prefetch_load")

    engine = engines(node)
    assert engine.restore(tokens) == 0
    engine.compute(tokens)
    engine.flush()
    assert "running WITHOUT the cache" in caplog.text
    assert prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_disabled") == 1
    with pytest.raises(kvtier.IncompatibleError, match=r"works with SGLang 1\.0"):
        engines(node, fail_on_untested_version=True)


def test_untested_release_can_have_its_own_namespace(engines: Any, node: Node, monkeypatch: Any) -> None:
    tokens = prompt(2)
    engines(node).compute(tokens)
    monkeypatch.setattr("sglang.__version__", "1.1.0")
    writer, reader = (engines(node, allow_untested_version=True) for _ in range(2))
    assert reader.restore(tokens) == 0
    writer.compute(tokens)
    assert reader.restore(tokens) == 2 * PAGE


def test_unsupported_caches_are_refused(engines: Any, node: Node) -> None:
    subclassed = attention_pool()
    subclassed.__class__ = type("PoolWithMoreState", (type(subclassed),), {})
    for pool in (attention_pool(kv_cache_layout="hnd"), subclassed):
        with pytest.raises(kvtier.IncompatibleError, match="use the storage backend"):
            engines(node, pool=pool, fail_on_untested_version=True)

    params = dataclasses.replace(sglang_ranks.cache_params("mla"), attn_cp_size=2)
    with pytest.raises(kvtier.IncompatibleError, match="context parallelism"):
        DevicePools(None, params, set())
    with pytest.raises(kvtier.InvalidError, match="unknown keys"):
        engines(node, endpont="x")


def test_example_settings_are_valid_server_args(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the example's settings are checked, because it needs a GPU."""
    monkeypatch.syspath_prepend(str(ROOT / "examples"))
    from sglang_prefix import settings

    assert ServerArgs(**settings("/model", "/run/k.sock")).enable_unified_cache_external_linker


def test_saves_name_their_parents(engines: Any, node: Node, parents: dict[bytes, bytes]) -> None:
    engine, first_turn = engines(node), prompt(4)
    engine.compute(first_turn)
    engine.compute(first_turn + prompt(3))
    assert chain_lengths(parents) == [7]


# Numerical faults.


def compute_nan(monkeypatch: pytest.MonkeyPatch, rank: Any, buffer: int, row: int) -> None:
    """Make a rank's forward passes end one row of one buffer with NaN. Both are indexes into `Rank._rows`."""

    def forward(tokens: list[int], slots: Any, state: Any, real: Any = rank.forward) -> None:
        real(tokens, slots, state)
        tensor, rows, _ = rank._rows(slots, state)[buffer]
        tensor.view(torch.uint8).flatten(1)[rows[row], -4:] = 0xFF

    monkeypatch.setattr(rank, "forward", forward)


@pytest.mark.parametrize(
    ("kind", "buffer", "row", "pages"),
    [
        ("gqa", 3, 2 * PAGE, 2),
        ("mla", 1, 2 * PAGE, 2),
        ("indexer", 1, 2 * PAGE, 2),
        ("indexer", 2, 0, 4),  # the indexer
        ("gqa draft", 4, 0, 4),  # the draft
        ("window", 2, -1, 3),
        ("states", 5, 0, 0),  # the matrix
        ("states", 6, 0, 4),  # the convolution
    ],
)
def test_nan_ends_the_stored_prefix(
    engines: Any, node: Node, monkeypatch: Any, kind: str, buffer: int, row: int, pages: int
) -> None:
    writer, tokens = engines(node, kind), prompt(4)
    compute_nan(monkeypatch, writer.ranks[0], buffer, row)
    writer.compute(tokens)
    assert engines(node, kind).restore(tokens, verify=False) == pages * PAGE


@pytest.mark.parametrize("check_nan", [True, False])
@pytest.mark.parametrize("packed", [False, True], ids=["plain", "packed"])
def test_nan_in_fp8(engines: Any, node: Node, monkeypatch: Any, packed: bool, check_nan: bool) -> None:
    latent = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "use_dsa": True, "override_kv_cache_dim": 656}
    fp8 = torch.float8_e4m3fn
    pool = sglang_ranks.latent_pool(dtype=fp8, **latent) if packed else attention_pool(dtype=fp8)
    engine, tokens = engines(node, pool=pool, check_nan=check_nan), prompt(4)
    compute_nan(monkeypatch, engine.ranks[0], 1, 2 * PAGE - 1)
    engine.compute(tokens)
    engine.flush()
    assert engine.restore(tokens, verify=False) == (PAGE if check_nan else 4 * PAGE)


def test_nan_on_one_rank_discards_the_pages_of_all(engines: Any, node: Node, monkeypatch: Any, failures: Any) -> None:
    """The second chunk is queued before the first has failed, and holds no NaN."""
    faulty, healthy, reader = (engines(node, "gqa", (0, 1)) for _ in range(3))
    tokens = prompt(6)
    counted = prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_nan_blocks_total")
    healthy.compute(tokens[: 2 * PAGE + 1])
    faulty.ranks[0].head = 7  # its pages are finite, but wrong
    compute_nan(monkeypatch, faulty.ranks[1], 0, 0)  # in a block that is stored already
    compute_nan(monkeypatch, faulty.ranks[1], 0, 2 * PAGE)
    faulty.on_ranks(lambda rank: rank.insert(rank.request(tokens[: 4 * PAGE + 1])))
    faulty.compute(tokens)
    faulty.flush()
    assert failures() == ["the check for NaN"]
    assert prometheus_client.REGISTRY.get_sample_value("sglang:kvtier_nan_blocks_total") == counted + 4
    assert reader.restore(tokens) == 2 * PAGE

    healthy.compute(tokens)
    assert reader.restore(tokens) == 6 * PAGE
