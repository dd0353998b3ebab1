"""Tests the clients of `make bench-load`, and the figures that it derives from a run."""

from __future__ import annotations

import pytest
from launcher import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "bench/scripts")
    from load import cases, report, routers, workload

# Two interleaved conversations. Each has a turn every 20 s, which adds a block and takes 2 s to decode.
TRACE = [
    {
        "timestamp": 20_000 * turn,
        "input_length": (8 + turn) * cases.BLOCK_TOKENS + 5,
        "output_length": 2 * cases.DECODE_RATE,
        "hash_ids": [first_id + i for i in range(8 + turn + 1)],
    }
    for turn in range(100)
    for first_id in (0, 1000)
]


@pytest.mark.parametrize("name", ["mixed-0.9", "long-dense-2", "slow-5"])
def test_a_stream_offers_its_load_in_distinct_hits(name: str) -> None:
    scenario = cases.HITS[name]
    clients = workload.build(scenario, 1, [])
    stored = {block for client in clients for _, turn in client.history for block in turn.blocks}
    requested = {block for client in clients for block in client.turns[0].blocks}

    windows = len(clients) if scenario.is_hybrid else 0
    rate = (len(stored) + windows) * cases.BLOCK_BYTES / scenario.seconds
    assert rate == pytest.approx(scenario.load * scenario.read_rate, rel=0.02)
    assert len(requested - stored) == len(clients) * scenario.new_blocks


def test_long_hits_arrive_among_misses() -> None:
    clients = workload.build(cases.HITS["costly-decline"], 1, [])
    assert [client.turns[0].pause for client in clients if client.history] == [10, 50, 90, 130]
    assert [len(client.turns[0].blocks) for client in clients if not client.history] == [8] * 170


def test_agents_resume_conversations_of_their_own() -> None:
    agents = workload.build(cases.Agents(agents=3, lead_in=30, seconds=150), 1, TRACE)
    assert [agent.engine for agent in agents] == [0, 1, 2]
    assert len({agent.turns[0].blocks[0] for agent in agents}) == 3
    for agent in agents:
        ((age, previous),) = agent.history
        assert previous.blocks == agent.turns[0].blocks[:-1]
        assert age + agent.turns[0].pause == pytest.approx(20)
        assert {turn.pause for turn in agent.turns[1:]} == {18}

    assert workload.build(cases.Agents(agents=6, lead_in=30, seconds=150), 1, TRACE)[:3] == agents


def test_each_conversation_of_each_agent_is_a_session() -> None:
    agents = workload.build(cases.Agents(agents=3, lead_in=0, seconds=100), 1, TRACE[::2])
    sessions = [{turn.session for turn in agent.turns} for agent in agents]
    assert [len(each) for each in sessions] == [1, 1, 1]
    assert len(set.union(*sessions)) == 3


@pytest.mark.parametrize(
    ("prefix_weight", "waiting_requests", "kv_usage", "want"),
    [
        (3, 5, 0.4, 0),  # the longest queue alone does not outweigh the prefix
        (3, 1, 0.9, 1),
        (4, 1, 0.9, 0),
        (3, 0, 0.9, 0),
    ],
)
def test_scoring_router_weighs_the_prefix_against_the_load(
    prefix_weight: int, waiting_requests: int, kv_usage: float, want: int
) -> None:
    router = routers.Router("scoring", 2, prefix_weight)
    router.endpoints[0] = routers.Endpoint(waiting_requests, kv_usage, sent_blocks=set(range(100)))
    assert router.choose(home=1, blocks=list(range(100))) == want


def test_agents_table_has_the_median_and_range_of_the_seeds() -> None:
    run = {"ttft_mean": 1, "prefill_tokens": 4, "prompt_tokens": 100, "moved_requests": 1, "requests": 10}
    runs = {"agents-scoring-fast-links/kvtier-disk": [run | {"ttft_p90": p90} for p90 in (6, 3, 4)]}
    assert "| kvtier, 50 GB/s links | 3 | 4.0 (3.0–6.0) | 1.0 | 10 | 4.0% | 10% |" in report.agents_table(runs)


@pytest.mark.parametrize(
    ("counts", "want"),
    [
        ({"disk_read_bytes": 60, "peer_read_bytes": 60}, 0),  # from a peer's disk
        ({"disk_read_bytes": 80}, 0.25),
    ],
)
def test_unused_reads(counts: dict[str, object], want: float) -> None:
    run = {"used_bytes": 60, "copied_bytes": 60, "disk_read_bytes": 0, "peer_read_bytes": 0}
    assert report.unused_share(run | counts) == want
