"""Tests the SessionTracker that engine adapters use, against real nodes."""

from __future__ import annotations

import base64
import dataclasses
import json
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import LAYOUT, chain, eventually, local_client, write
from launcher import BINARY, Node, Nodes
from test_session import CLUSTER

import kvtier
import kvtier._integration.sessions as tracking
from kvtier import check
from kvtier._integration.sessions import SessionParams, SessionRequest, SessionTracker
from kvtier._transport.target import cluster_tls
from kvtier.v1 import sessions_pb2

RETENTION = kvtier.Retention(70, 3600.0, refresh_on_hit=True)


class Engine:
    """A minimal engine adapter that saves the blocks of requests."""

    def __init__(self, node: Node, layout: kvtier.Layout = LAYOUT, **overrides: Any) -> None:
        self.client = local_client(node, **overrides)
        self.ns = self.client.register(layout)
        self.tracker = SessionTracker(self.client, lambda: self.ns)

    def request(self, params: SessionParams, hashes: list[bytes], saved: int | None = None) -> SessionRequest:
        """Begin a request and save its first `saved` blocks, by default all of them."""
        session_request = self.tracker.begin(params, hashes)
        assert session_request is not None
        self.save(session_request, hashes[:saved])
        return session_request

    def save(self, session_request: SessionRequest, hashes: list[bytes], first: int = 0) -> None:
        write(self.client, self.ns, hashes, first_block=first)
        session_request.saved(first, hashes)

    def blocks(self, session: str) -> int:
        """Return the session's length in blocks, or -1 if the node does not know the session."""
        info = find_session(self.client, session)
        return info.blocks if info is not None else -1

    def wait_for_blocks(self, session: str, blocks: int) -> None:
        eventually(f"{blocks} blocks of {session}", lambda: self.blocks(session) == blocks)

    def close(self) -> None:
        self.tracker.close()
        self.client.close()


@pytest.fixture
def engines() -> Iterator[object]:
    """A factory of Engines, which are closed on teardown."""
    started: list[Engine] = []

    def make(node: Node, **overrides: Any) -> Engine:
        started.append(Engine(node, **overrides))
        return started[-1]

    yield make
    for engine in started:
        engine.close()


def start_two_nodes(nodes: Nodes, **flags: str) -> tuple[Node, Node]:
    """Start a cluster of two nodes, named "first" and "second"."""
    first = nodes(name="first", bootstrap="true", **CLUSTER, **flags)
    second = nodes(name="second", join=first.peers, **CLUSTER, **flags)
    return first, second


def migrate_session(client: kvtier.Client, session: str, to: str) -> None:
    """Migrate a session to the named node and wait for the migration to finish."""

    def try_migrate() -> bool:
        try:  # a node takes a moment to appear in the directory
            return list(kvtier.migrate(client, session, to))[-1].state == "done"
        except kvtier.NotFoundError:
            return False

    eventually("the migration", try_migrate)


def find_session(client: kvtier.Client, session: str) -> kvtier.SessionInfo | None:
    """Return the session's metadata, or None if the node's directory replica does not have it yet."""
    try:
        return kvtier.session_info(client, session)
    except (kvtier.NotFoundError, kvtier.UnavailableError):
        return None


def list_blocks(node: Node) -> list[dict[str, Any]]:
    """Return what `kvtier blocks list` reports of each block."""
    args = [str(BINARY), "blocks", "list", "--limit=0", "--socket", node.socket, "-o", "json"]
    listed = json.loads(subprocess.run(args, capture_output=True, text=True, check=True, timeout=30).stdout)
    return listed["blocks"]


def block_priorities(node: Node) -> dict[str, int]:
    """Return the retention priority of each block on the node, by hexadecimal hash."""
    return {base64.b64decode(block["blockHash"]).hex(): block["priority"] for block in list_blocks(node)}


def session_ttl(node: Node, session: str, tenant: str = "") -> int:
    """Return a session's TTL in seconds."""
    with local_client(node) as client:
        request = sessions_pb2.GetSessionRequest(session=session, tenant=tenant)
        info = client._connection().sessions.GetSession(request).session
    return info.ttl.seconds


@pytest.mark.parametrize("flags", [{}, {"bootstrap": "true", **CLUSTER}], ids=["standalone", "cluster"])
def test_session_without_a_priority_leaves_that_of_its_blocks(nodes: Nodes, engines, flags: dict[str, str]) -> None:
    node = nodes(**flags)
    engine = engines(node)
    write(engine.client, engine.ns, chain(1, 4), retention=RETENTION)
    request = engine.request(SessionParams("talk", ttl=3600), chain(1, 4))
    if flags:
        engine.wait_for_blocks("talk", 4)
    request.end()
    eventually("the tracker to drop the session", lambda: not engine.tracker._sessions_in_use)
    assert set(block_priorities(node).values()) == {70}


def test_priority_covers_only_the_blocks_of_its_request(nodes: Nodes, engines) -> None:
    node = nodes(bootstrap="true", **CLUSTER)
    engine = engines(node)
    hashes, branch = chain(1, 6), chain(2, 2)

    # The request with the priority ends first, and has another history than the one that keeps running.
    running = engine.request(SessionParams("talk"), hashes[:4])
    engine.request(SessionParams("talk", RETENTION), hashes[:2] + branch).end()
    eventually("the priority", lambda: list(block_priorities(node).values()).count(70) == 4)
    engine.save(running, hashes[4:], 4)
    running.end()
    engine.wait_for_blocks("talk", 6)

    priorities = block_priorities(node)
    assert [priorities[block.hex()] for block in hashes + branch] == [70, 70, 0, 0, 0, 0, 70, 70]


def test_conversation_of_two_turns(nodes: Nodes, engines) -> None:
    node = nodes(name="only", bootstrap="true", **CLUSTER)
    engine = engines(node)
    hashes = chain(1, 30)
    first = engine.request(SessionParams("talk", RETENTION), hashes[:10], saved=8)
    engine.wait_for_blocks("talk", 8)
    engine.save(first, hashes[8:12], 8)
    first.end()
    engine.wait_for_blocks("talk", 12)
    eventually("the priority", lambda: {block_priorities(node)[block.hex()] for block in hashes[:12]} == {70})

    eventually("the tracker to drop the session", lambda: not engine.tracker._sessions_in_use)
    second = engine.request(SessionParams("talk", RETENTION), hashes[:20], saved=0)
    engine.save(second, hashes[12:20], 12)  # leaves a gap, so it is ignored
    assert engine.blocks("talk") == 12

    second.saved(0, hashes[:20])
    second.end()
    engine.wait_for_blocks("talk", 20)


def test_later_request_changes_a_session_in_use(nodes: Nodes, engines) -> None:
    node = nodes(name="only", bootstrap="true", **CLUSTER)
    engine = engines(node)
    hashes = chain(1, 12)

    first = engine.request(SessionParams("talk", ttl=600), hashes[:8])
    engine.wait_for_blocks("talk", 8)
    assert session_ttl(node, "talk") == 600
    engine.request(SessionParams("talk", ttl=900), hashes[:8]).end()
    eventually("the new TTL", lambda: session_ttl(node, "talk") == 900)
    engine.save(first, hashes[8:], 8)
    first.end()
    engine.wait_for_blocks("talk", 12)


def test_regenerated_response(nodes: Nodes, engines) -> None:
    engine = engines(nodes(name="only", bootstrap="true", **CLUSTER))
    hashes = chain(2, 20)
    other = chain(3, 20)
    engine.request(SessionParams("talk"), hashes[:12]).end()
    engine.wait_for_blocks("talk", 12)
    regenerated = hashes[:8] + other[8:14]
    engine.request(SessionParams("talk"), regenerated).end()  # shares the first 8 blocks
    engine.wait_for_blocks("talk", 14)
    kvtier.append_session(engine.client, "talk", 0, regenerated)  # raises if the chain differs

    with pytest.raises(kvtier.InvalidError):
        kvtier.append_session(engine.client, "talk", 0, hashes[:12])
    shorter = hashes[:3] + other[3:5]
    engine.request(SessionParams("talk"), shorter).end()
    engine.wait_for_blocks("talk", 5)


def test_concurrent_branches_do_not_restart_session(nodes: Nodes, engines) -> None:
    engine = engines(nodes(name="only", bootstrap="true", **CLUSTER))
    hashes = chain(4, 20)
    other = chain(5, 20)
    first = engine.request(SessionParams("agent"), hashes[:10])
    second = engine.request(SessionParams("agent"), hashes[:6] + other[6:12])
    engine.save(first, hashes[10:14], 10)
    second.end()
    first.end()
    engine.wait_for_blocks("agent", 14)
    kvtier.append_session(engine.client, "agent", 0, hashes[:14])


def test_regeneration_overlapping_with_stopped_request(nodes: Nodes, engines) -> None:
    engine = engines(nodes(name="only", bootstrap="true", **CLUSTER))
    hashes = chain(15, 20)
    other = chain(16, 20)

    # A diverging request replaces the chain once the earlier request has ended.
    stopped_request = engine.request(SessionParams("talk"), hashes[:12])
    regeneration = engine.request(SessionParams("talk"), hashes[:8] + other[8:10])
    stopped_request.end()
    engine.save(regeneration, other[10:14], 10)
    engine.wait_for_blocks("talk", 14)
    kvtier.append_session(engine.client, "talk", 0, hashes[:8] + other[8:14])
    last_request = engine.request(SessionParams("talk"), hashes[:11])
    regeneration.end()
    last_request.end()  # now the only request, so ending it replaces the chain with its 11 blocks
    engine.wait_for_blocks("talk", 11)
    kvtier.append_session(engine.client, "talk", 0, hashes[:11])


def owner_and_epoch(engine: Engine) -> tuple[str, int]:
    info = kvtier.session_info(engine.client, "talk")
    return info.owner_name, info.epoch


def wait_for_session_error(engine: Engine) -> None:
    """Wait until the engine notices that its session was closed or migrated."""
    tracked = engine.tracker._sessions_in_use["talk"]
    eventually("the session error", lambda: tracked.session is not None and tracked.session.error is not None)


def test_migration_during_request(nodes: Nodes, engines, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = start_two_nodes(nodes)
    first_engine = engines(first)
    second_engine = engines(second)
    hashes = chain(6, 40)
    owner_lookups = []

    def flaky_session_info(client: kvtier.Client, session: str) -> kvtier.SessionInfo:
        owner_lookups.append(session)
        if len(owner_lookups) == 1:  # fail the first lookup; the next save must retry the earlier blocks too
            raise kvtier.UnavailableError("no quorum")
        return kvtier.session_info(client, session)

    monkeypatch.setattr(tracking, "session_info", flaky_session_info)
    monkeypatch.setattr(tracking, "_MAX_OWNER_CLIENTS", 1)
    # Fill the cache of owner clients with an unused one, which must be evicted and closed.
    unused_client = first_engine.tracker._owner_clients["another:1"] = first_engine.client.beside(second.address)

    # Migrate the session while its request is running. Later blocks go to the new owner.
    session_request = first_engine.request(SessionParams("talk", RETENTION), hashes[:20])
    first_engine.wait_for_blocks("talk", 20)
    migrate_session(first_engine.client, "talk", "second")
    first_engine.save(session_request, hashes[20:24], 20)
    wait_for_session_error(first_engine)
    first_engine.save(session_request, hashes[24:27], 24)
    eventually("the owner lookup", lambda: owner_lookups)
    first_engine.save(session_request, hashes[27:30], 27)
    second_engine.wait_for_blocks("talk", 30)
    assert list(first_engine.tracker._owner_clients) == [second.address]

    with pytest.raises(kvtier.ClosedError):
        unused_client.wait_ready(0)
    session_request.end()
    second_engine.wait_for_blocks("talk", 30)  # appended at its new owner
    assert owner_and_epoch(second_engine) == ("second", 2)

    second_engine.request(SessionParams("talk", RETENTION), hashes[:35]).end()
    second_engine.wait_for_blocks("talk", 35)


@pytest.mark.e2e
def test_requests_do_not_undo_a_migration(nodes: Nodes, engines) -> None:
    first_engine, second_engine = map(engines, start_two_nodes(nodes))

    def take_turn(engine: Engine, hashes: list[bytes]) -> None:
        request = engine.request(SessionParams("talk"), hashes)
        for each in (first_engine, second_engine):
            each.wait_for_blocks("talk", len(hashes))
        request.end()
        eventually("the tracker to drop the session", lambda: not engine.tracker._sessions_in_use)

    take_turn(first_engine, chain(6, 5))
    migrate_session(first_engine.client, "talk", "second")
    take_turn(first_engine, chain(6, 8))
    assert owner_and_epoch(second_engine) == ("second", 2)

    # An edited history recreates the session.
    take_turn(second_engine, chain(7, 3))
    take_turn(first_engine, chain(7, 4))
    assert owner_and_epoch(second_engine)[0] == "second"


def start_mtls_nodes(
    nodes: Nodes, directory: Path, host: str = "127.0.0.1", **listeners: str
) -> tuple[Node, Node, dict[str, str]]:
    """Start two nodes that require mTLS, and return them with an engine's TLS settings."""

    def run_cert_command(*args: str) -> None:
        subprocess.run([str(BINARY), "cert", *args], check=True, capture_output=True, timeout=30, cwd=directory)

    run_cert_command("ca", "--dir", ".")
    run_cert_command("gossip-key", "--file", "gossip.key")
    run_cert_command("issue", "--dir", ".", "--client", "engine", "--role", "engine", "--tenant", "default")
    cluster: list[Node] = []
    for name in ("first", "second"):
        run_cert_command("issue", "--dir", ".", "--node", name, "--host", host, "--host", "kvtier.internal")
        membership_flags = {"join": cluster[0].peers} if cluster else {"bootstrap": "true"}
        files = {
            "tls_cert": f"node-{name}.pem",
            "tls_key": f"node-{name}-key.pem",
            "tls_ca": "ca.pem",
            "gossip_key": "gossip.key",
        }
        flags = {flag: str(directory / file) for flag, file in files.items()}
        cluster.append(nodes(name=name, tls_client_auth="true", **membership_flags, **flags, **CLUSTER, **listeners))
    client_files = {"tls_ca": "ca.pem", "tls_cert": "client-engine.pem", "tls_key": "client-engine-key.pem"}
    return cluster[0], cluster[1], {key: str(directory / file) for key, file in client_files.items()}


@pytest.mark.e2e
@pytest.mark.parametrize(("host", "tls_name"), [("127.0.0.1", ""), ("kvtier.invalid", "kvtier.invalid")])
def test_migration_during_request_with_mtls(
    nodes: Nodes, engines, tmp_path: Path, caplog, host: str, tls_name: str
) -> None:
    first, second, files = start_mtls_nodes(nodes, tmp_path, host)
    tls_flags = [word for key, file in files.items() for word in (f"--{key.replace('_', '-')}", file)]
    assert check.main(["--address", first.address, "--tls-name", tls_name, *tls_flags]) == 0
    hashes = chain(12, 20)
    second_engine = engines(second)

    # Only an engine with TLS credentials can keep appending at the new owner.
    for session, want_blocks, settings in (
        ("without-tls", 10, {"dial_timeout": 4.0}),
        ("wrong-name", 10, {"cluster_tls": cluster_tls(files), "tls_name": "other.invalid", "dial_timeout": 4.0}),
        ("with-tls", 20, {"cluster_tls": cluster_tls(files), "tls_name": tls_name}),
    ):
        first_engine = engines(first, **settings)
        session_request = first_engine.request(SessionParams(session), hashes[:10])
        first_engine.wait_for_blocks(session, 10)
        migrate_session(first_engine.client, session, "second")
        first_engine.save(session_request, hashes[10:], 10)
        session_request.end()
        eventually(
            "the tracker to drop the session",
            lambda first_engine=first_engine: not first_engine.tracker._sessions_in_use,
        )
        second_engine.wait_for_blocks(session, want_blocks)
    assert "to which session 'wrong-name' has moved" in caplog.text


@pytest.mark.e2e
def test_pending_migration_does_not_block_other_sessions(nodes: Nodes, engines) -> None:
    first, second = start_two_nodes(nodes)
    first_engine = engines(first)
    second_engine = engines(second)
    second_engine.request(SessionParams("talk"), chain(13, 5)).end()
    second_engine.wait_for_blocks("talk", 5)
    eventually("the session to replicate", lambda: first_engine.blocks("talk") == 5)
    resume = threading.Event()

    # Occupy the migration threads, so that "talk" cannot migrate yet.
    for _ in range(32):
        first_engine.tracker._migrators.submit(resume.wait, 30)
    first_engine.request(SessionParams("talk"), chain(13, 8)).end()
    first_engine.request(SessionParams("another"), chain(14, 5)).end()
    first_engine.wait_for_blocks("another", 5)
    assert first_engine.blocks("talk") == 5

    resume.set()
    first_engine.wait_for_blocks("talk", 8)
    eventually("the session to migrate back", lambda: owner_and_epoch(first_engine) == ("first", 2))


@pytest.mark.e2e
def test_request_with_migrate_here_false_appends_at_owner(nodes: Nodes, engines) -> None:
    first, second = start_two_nodes(nodes)
    first_engine = engines(first)
    second_engine = engines(second)
    hashes = chain(7, 20)
    second_engine.request(SessionParams("talk"), hashes[:10]).end()
    second_engine.wait_for_blocks("talk", 10)
    eventually("the session to replicate", lambda: first_engine.blocks("talk") == 10)
    first_engine.request(SessionParams("talk", migrate_here=False), hashes[:15]).end()
    second_engine.wait_for_blocks("talk", 15)
    assert owner_and_epoch(second_engine) == ("second", 1)


def test_appends_queue_while_node_is_unavailable(nodes: Nodes, engines) -> None:
    node = nodes(name="only", bootstrap="true", **CLUSTER)
    engine = engines(node)
    hashes = chain(8, 30)
    write(engine.client, engine.ns, hashes)
    session_request = engine.request(SessionParams("talk"), hashes[:10])
    engine.wait_for_blocks("talk", 10)
    node.freeze()
    session_request.saved(10, hashes[10:15])  # does not block on the frozen node
    node.thaw()
    engine.wait_for_blocks("talk", 15)

    # Blocks saved while the node is down are appended after its restart.
    node.kill()
    session_request.saved(15, hashes[15:20])
    node.start()
    engine.client.wait_ready(20)
    engine.wait_for_blocks("talk", 20)
    session_request.saved(20, hashes[20:30])
    session_request.end()
    engine.wait_for_blocks("talk", 30)


@pytest.mark.parametrize("old_history", ["grows", "diverges"])
def test_session_follows_a_rollout(nodes: Nodes, engines, caplog: pytest.LogCaptureFixture, old_history: str) -> None:
    node = nodes(bootstrap="true", **CLUSTER)
    old, new = engines(node), engines(node, layout=dataclasses.replace(LAYOUT, dtype="float64"))
    old_request = old.request(SessionParams("chat"), chain(1, 9), saved=3)
    old.wait_for_blocks("chat", 3)

    # The hashes are the same, so only the epoch tells the old engine's appends from the new one's.
    new.request(SessionParams("chat"), chain(1, 5)).end()
    new.wait_for_blocks("chat", 5)
    followed = kvtier.session_info(new.client, "chat")
    assert followed.namespace == new.ns.id

    # The old engine neither extends the new chain nor takes the session back, but its blocks are cached.
    hashes = chain(1, 9) if old_history == "grows" else chain(2, 9)
    old.save(old_request, hashes)
    old_request.end()
    eventually("the refusal", lambda: "changed its namespace less than a minute ago" in caplog.text)
    assert kvtier.session_info(new.client, "chat") == followed
    assert old.client.lookup(old.ns, hashes).usable_blocks == 9


def test_old_engine_resends_no_hash_into_the_new_chain(nodes: Nodes, engines, caplog: pytest.LogCaptureFixture) -> None:
    node = nodes(bootstrap="true", **CLUSTER)
    old, new = engines(node), engines(node, layout=dataclasses.replace(LAYOUT, dtype="float64"))
    with kvtier.Session(old.client, "chat", old.ns) as earlier_turn:
        write(old.client, old.ns, chain(1, 3))
        earlier_turn.append(0, chain(1, 3))
        earlier_turn.wait(30)
    old_request = old.tracker.begin(SessionParams("chat"), chain(1, 9))
    eventually("the old engine's open", lambda: old.tracker._sessions_in_use["chat"].session is not None)

    # The old engine's first save repeats the last hash that it has seen in the session, which would fit on here.
    new.request(SessionParams("chat"), chain(2, 2)).end()
    new.wait_for_blocks("chat", 2)
    old.save(old_request, chain(1, 9))
    old_request.end()
    eventually("the refusal", lambda: "changed its namespace less than a minute ago" in caplog.text)
    assert new.blocks("chat") == 2


def test_closed_session_is_recreated(nodes: Nodes, engines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "_RECOVERY_WINDOW", 0.0)
    engine = engines(nodes(name="only", bootstrap="true", **CLUSTER))
    hashes = chain(9, 20)
    session_request = engine.request(SessionParams("talk"), hashes[:10])
    engine.wait_for_blocks("talk", 10)

    # Close the session five times. The tracker limits how often it recreates a session within
    # _RECOVERY_WINDOW, but the window is zero here, so it must recreate the session every time.
    for first in range(10, 20, 2):
        kvtier.close_session(engine.client, "talk")
        engine.save(session_request, hashes[first : first + 1], first)
        wait_for_session_error(engine)
        engine.save(session_request, hashes[first + 1 : first + 2], first + 1)
        engine.wait_for_blocks("talk", first + 2)
    session_request.end()


def test_standalone_node_applies_retention(nodes: Nodes, engines) -> None:
    node = nodes()
    engine = engines(node)
    hashes = chain(10, 10)
    engine.request(SessionParams("talk", RETENTION), hashes).end()
    has_retention = lambda: set(block_priorities(node).values()) == {70}  # noqa: E731
    eventually("retention without a session", has_retention)
    other = chain(11, 4)
    engine.request(SessionParams("", kvtier.Retention(30)), other).end()
    eventually(
        "the retention of a request that names no session",
        lambda: {block_priorities(node)[block_hash.hex()] for block_hash in other} == {30},
    )
    eventually("the tracker to drop the sessions", lambda: not engine.tracker._sessions_in_use)


@pytest.mark.e2e
def test_session_block_quota_exceeded(nodes: Nodes, engines, caplog: pytest.LogCaptureFixture) -> None:
    node = nodes(name="only", bootstrap="true", max_sessions="2", **CLUSTER)
    engine = engines(node)
    hashes = chain(12, 20)
    limit = 1 << 20
    step = 1 << 16

    # Use up the quota with one long session.
    with kvtier.Session(engine.client, "long", engine.ns):
        for first in range(0, limit, step):
            kvtier.append_session(engine.client, "long", first, [(first + i).to_bytes(32, "big") for i in range(step)])

    session_request = engine.request(SessionParams("talk", RETENTION), hashes[:8])
    engine.save(session_request, hashes[8:12], 8)  # blocks are still stored
    session_request.end()
    eventually("the quota warning", lambda: f"the limit is {limit}" in caplog.text)
    eventually(
        "retention without a session",
        lambda: {block_priorities(node)[block_hash.hex()] for block_hash in hashes[:12]} == {70},
    )
    assert engine.blocks("talk") == 0


def test_concurrent_sessions_are_bounded(nodes: Nodes, engines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "MAX_SESSIONS", 2)
    node = nodes(name="only", bootstrap="true", **CLUSTER)
    engine = engines(node)
    requests = [engine.tracker.begin(SessionParams(f"s{i}"), []) for i in range(3)]
    assert [session_request is None for session_request in requests] == [False, False, True]
    assert engine.tracker.refused == 1
    assert engine.tracker.begin(SessionParams("s0"), []) is not None, "an existing session accepts more requests"

    # A request that gets no session still gets its priority.
    engine.request(SessionParams("s2", RETENTION), chain(1, 2)).end()
    eventually("the priority", lambda: set(block_priorities(node).values()) == {70})

    assert requests[1] is not None
    requests[1].end()
    eventually("a free session slot", lambda: engine.tracker.begin(SessionParams("s3"), []) is not None)


@pytest.mark.parametrize(
    "value",
    [
        "chat",
        {"sesion": "chat"},
        {"session": 4},
        {"session": "s", "priority": 101},
        {"session": "s", "priority": True},
        {"session": "s", "ttl": -1},
        {"session": "s", "ttl": "60"},
        {"session": "s", "migrate_here": 1},
    ],
)
def test_invalid_session_params(value: object) -> None:
    with pytest.raises(kvtier.InvalidError, match="request field kvtier"):
        SessionParams.parse(value)


def test_valid_session_params() -> None:
    assert SessionParams.parse(None) is None
    assert SessionParams.parse({}) is None
    assert SessionParams.parse({"session": "s"}) == SessionParams("s")
    assert SessionParams.parse({"session": "s", "priority": 70, "ttl": 3600}) == SessionParams("s", RETENTION, ttl=3600)
    retention_only = SessionParams("", kvtier.Retention(1), migrate_here=False)
    assert SessionParams.parse({"priority": 1, "migrate_here": False}) == retention_only
