"""Tests fork, multiprocessing, interrupts, dropped objects and abrupt process exit."""

from __future__ import annotations

import gc
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from conftest import LAYOUT, chain, eventually, local_client, write
from launcher import Node, Nodes

import kvtier

# Forks while another thread holds the client's locks. In the child, every inherited object must raise
# ForkedError instead of hanging. The parent must be unaffected. The child opens no client, because gRPC does
# not reset its poller in the child if a thread was waiting for a stream at the fork.
FORKING_CHILD = """
import os, sys, threading, time, weakref, kvtier
from conftest import LAYOUT, chain
client = kvtier.Client({socket!r}, stall_timeout=30, dial_timeout=30)
ns = client.register(LAYOUT)
lease = client.fetch(ns, chain(310, 4))
page = lease.page(0)
other = client.fetch(ns, chain(310, 4))
ticket = client.prefetch(ns, chain(310, 4))
reservation = client.reserve(ns, chain(311, 2))
events = kvtier.migrate(client, "s", "other")
locked, forked = threading.Event(), threading.Event()
def hold():
    with other._state._lock, client._reconnector._changed, ticket._changed:
        locked.set()
        forked.wait()
holder = threading.Thread(target=hold)  # the child inherits its locks but not the thread
holder.start()
locked.wait()
pid = os.fork()
forked.set()
if pid == 0:
    for call in (
        lambda: client.fetch(ns, chain(310, 4)),
        lambda: client.lookup(ns, chain(310, 4)),
        lambda: client.wait_ready(1),
        lambda: other.page(0),
        other.release,
        other.check,
        lambda: next(events),
        ticket.wait,
        lambda: ticket.ready,
        ticket.cancel,
        lambda: list(ticket),
        lambda: reservation.page(0),
        reservation.commit,
    ):
        try:
            call()
            os._exit(3)
        except kvtier.ForkedError as e:
            if "after the fork" not in str(e):
                os._exit(4)
    total = int(page.sum())  # mappings from before the fork stay readable
    reservation.abort()
    events.close()
    call = weakref.ref(events._call)
    del events
    assert call() is not None, "gRPC's finalizer takes a lock that a thread of the parent may have held"
    del lease, page, other
    client.close()
    sys.exit(0)  # exercises normal interpreter shutdown in the child
_, status = os.waitpid(pid, 0)
assert status == 0, status
assert client.fetch(ns, chain(310, 4)).usable_blocks == 4, "the parent is unaffected"
for part in range(2):
    for row in range(2):
        reservation.page(row, part)[:] = 1
assert all(outcome.stored for outcome in reservation.commit())
other.release()
del page
lease.release()
"""


def test_fork(shared_node: Node) -> None:
    with local_client(shared_node) as client:
        write(client, client.register(LAYOUT), chain(310, 4))
    script = FORKING_CHILD.format(socket=shared_node.socket)
    subprocess.run([sys.executable, "-W", "error::ResourceWarning", "-c", script], check=True, timeout=120)


# Exits while an array made from a lease still exists.
EXITING_CHILD = """
import os, sys, kvtier
from conftest import LAYOUT, chain, write
client = kvtier.Client({socket!r}, stall_timeout=30, dial_timeout=30)
ns = client.register(LAYOUT)
write(client, ns, chain(311, 1))
os.page = client.fetch(ns, chain(311, 1)).page(0)  # collected after the package's modules
"""


def test_exit_with_a_live_view_is_quiet(shared_node: Node) -> None:
    script = EXITING_CHILD.format(socket=shared_node.socket)
    result = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True, timeout=120)
    assert "Exception ignored" not in result.stderr


def report_usable_blocks(socket: str, queue: multiprocessing.Queue) -> None:
    with kvtier.Client(socket, stall_timeout=30, dial_timeout=30) as client:
        queue.put(client.fetch(client.register(LAYOUT), chain(310, 4)).usable_blocks)


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_multiprocessing(shared_node: Node, method: str) -> None:
    with local_client(shared_node) as client:
        write(client, client.register(LAYOUT), chain(310, 4))

    context = multiprocessing.get_context(method)
    queue = context.Queue()
    process = context.Process(target=report_usable_blocks, args=(shared_node.socket, queue))
    process.start()
    assert queue.get(timeout=120) == 4
    process.join(60)
    assert process.exitcode == 0


# gRPC has one thread called "lifeguard" from its initialization to its shutdown.
CLOSING_CHILD = """
import contextlib, pathlib
from conftest import eventually
def lifeguards():
    found = set()
    for thread in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has ended
            if (thread / "comm").read_text().strip() == "lifeguard":
                found.add(thread.name)
    return found
seen = set()
for _ in range(20):
    with kvtier.Client(SOCKET, **PATIENT):
        eventually("gRPC to start", lifeguards)
        seen |= lifeguards()
"""


def test_close_starts_no_shutdown_that_a_fork_could_interrupt(shared_node: Node) -> None:
    with start_script(shared_node, CLOSING_CHILD + "assert len(seen) == 1, seen") as child:
        assert child.wait(120) == 0


def test_grpc_shuts_down_without_fork_handlers(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    with start_script(shared_node, CLOSING_CHILD + "eventually('gRPC to stop', lambda: not lifeguards())") as child:
        assert child.wait(120) == 0


def test_exit_without_close(shared_node: Node) -> None:
    script = (
        f"import kvtier; c = kvtier.Client({shared_node.socket!r}, stall_timeout=30, dial_timeout=30); "
        "print(c.attached)"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120, check=True)
    assert (result.stdout.strip(), result.stderr) == ("True", "")


def test_killed_process_leaves_no_lease(nodes: Nodes) -> None:
    node = nodes()
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        write(client, ns, chain(310, 4))
        script = (
            f"import os, signal, kvtier\n"
            "from conftest import LAYOUT, chain\n"
            f"c = kvtier.Client({node.socket!r}, stall_timeout=30, dial_timeout=30)\n"
            "l = c.fetch(c.register(LAYOUT), chain(310, 4)); p = l.page(0); print(l.id, flush=True)\n"
            "os.kill(os.getpid(), signal.SIGKILL)"
        )
        result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
        assert result.returncode == -signal.SIGKILL
        assert int(result.stdout) > 0
        client.drop(ns, chain(310, 4))
        eventually("the dead process's lease to end", lambda: client.lookup(ns, chain(310, 4)).usable_blocks == 0)


def held(node: Node) -> dict[str, int]:
    """Return the node's counts of what clients can hold."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as response:
        found = re.findall(r"^kvtier_server_(attachments|leases|reservations) (\d+)$", response.read().decode(), re.M)
    return {name: int(count) for name, count in found if int(count)}


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(http_listen="127.0.0.1:0", listen="127.0.0.1:0")


def start_script(node: Node, script: str) -> subprocess.Popen[str]:
    preamble = (
        f"import os, sys, kvtier\n"
        f"from conftest import LAYOUT, chain, write\nSOCKET, ADDRESS = {node.socket!r}, {node.address!r}\n"
        "PATIENT = dict(stall_timeout=30, dial_timeout=30, call_timeout=60)\n"
    )
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "-c", preamble + script], stdin=pipe, stdout=pipe, text=True)


# Raises KeyboardInterrupt once in each round, at every n-th function call or return on the main thread.
INTERRUPTED_CHILD = """
import faulthandler, itertools
faulthandler.dump_traceback_later(100, exit=True)
sys.unraisablehook = lambda _: None  # some interrupts land in finalizers
client = kvtier.Client(**{target}, **PATIENT)
ns = client.register(LAYOUT)

def serve(number):
    client.write(ns, chain(number, 1), lambda block, part, page: page.fill(1))
    lease = client.fetch(ns, chain(number, 1), ttl=600)  # an expiry would hide a leak
    lease.page(0)
    lease.release()
    client.fetch(ns, chain(number, 1), ttl=600)
    client.prefetch(ns, chain(number, 1)).wait() if not client.streamed else None

for point in itertools.count(1, 3):
    events = itertools.count()
    def interrupt(frame, event, arg):
        if event == "c_return" and arg.__name__ == "__enter__":
            return  # reported since Python 3.14; no `with` statement can survive an exception there
        if event in ("call", "c_return") and next(events) == point:
            raise KeyboardInterrupt
    try:
        sys.setprofile(interrupt)
        serve(point)
        sys.setprofile(None)
    except KeyboardInterrupt:
        continue
    if next(events) <= point:
        break
serve(0)
print(point, flush=True)
input()
client.close()
"""


@pytest.mark.parametrize("target", ["dict(socket=SOCKET)", "dict(address=ADDRESS)"])
def test_interrupts_neither_hang_nor_leak(node: Node, target: str) -> None:
    with start_script(node, INTERRUPTED_CHILD.format(target=target)) as child:
        assert int(child.stdout.readline()) > 30
        eventually("the leases and reservations to end", lambda: set(held(node)) <= {"attachments"})
        child.communicate("\n", timeout=120)
    assert child.returncode == 0


@pytest.mark.parametrize("remote", [False, True], ids=["local", "remote"])
def test_dropped_reservations_free_their_staging(node: Node, remote: bool) -> None:
    target = {"address": node.address} if remote else {"socket": node.socket}
    with kvtier.Client(**target, staging_bytes=1 << 20, stall_timeout=30, dial_timeout=30) as client:
        ns = client.register(LAYOUT)
        for number in range(3):
            assert client.reserve(ns, chain(number, 1000)).rows
            eventually("the abort", lambda: "reservations" not in held(node))
        write(client, ns, chain(3, 4))


def test_page_keeps_its_dropped_reservation(node: Node) -> None:
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        page = client.reserve(ns, chain(1, 1)).page(0)[8:]
        with client.reserve(ns, chain(2, 1)) as other:
            client.fetch(ns, chain(3, 1))  # follows any abort on the same stream
            assert held(node)["reservations"] == 2
            assert other.page(0).ctypes.data != page.ctypes.data - 8
        del page
        eventually("the abort", lambda: "reservations" not in held(node))


def test_dropped_client_closes_after_its_last_lease(node: Node) -> None:
    client = local_client(node)
    ns = client.register(LAYOUT)
    write(client, ns, chain(1, 2))
    lease = client.fetch(ns, chain(1, 2))
    del client
    gc.collect()
    assert lease.page(1) is not None
    assert held(node) == {"attachments": 1, "leases": 1}
    del lease
    eventually("the client to close", lambda: not held(node))


def test_block_of_another_writer_is_not_stored(node: Node) -> None:
    with local_client(node) as client:
        ns = client.register(LAYOUT)
        with client.reserve(ns, chain(1, 1)):
            (outcome,) = client.write(ns, chain(1, 1), lambda *_: None)
            assert (outcome, outcome.stored) == (kvtier.WriteOutcome.IN_FLIGHT, False)
            with pytest.raises((kvtier.UnavailableError, kvtier.ExpiredError)):
                client.write(ns, chain(1, 1), lambda *_: None, timeout=0.1, raise_on_failure=True)

        # The other writer gives up while this one fills its second block.
        other = client.reserve(ns, chain(2, 1))
        outcomes = client.write(ns, chain(2, 2), lambda *_: other.abort(), raise_on_failure=True)
        assert outcomes == [kvtier.WriteOutcome.COMMITTED] * 2
        client.write(ns, chain(1, 1) * 2, lambda *_: None, raise_on_failure=True)


ORPHANING_CHILD = """
client = kvtier.Client(SOCKET, **PATIENT)
ns = client.register(LAYOUT)
write(client, ns, chain(1, 2))
lease, reservation = client.fetch(ns, chain(1, 2)), client.reserve(ns, chain(2, 2))
if os.fork() == 0:
    print(os.getpid(), flush=True)
    sys.stdin.read()
os._exit(0)
"""


def test_forked_child_keeps_nothing_of_its_parent(node: Node) -> None:
    with start_script(node, ORPHANING_CHILD) as parent:
        orphan = int(parent.stdout.readline())
        assert "memfd:kvtier" not in Path(f"/proc/{orphan}/maps").read_text()
        eventually("the parent's attachment to end", lambda: not held(node))
        os.kill(orphan, 0)  # it is still running
