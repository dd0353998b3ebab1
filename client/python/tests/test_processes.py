"""Tests fork, multiprocessing and abrupt process exit."""

from __future__ import annotations

import multiprocessing
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import LAYOUT, Node, Nodes, chain, eventually, local_client, write

import kvtier

# Forks while another thread holds the client's locks. In the child, every inherited object must raise
# ForkedError instead of hanging, and a new client must work. The parent must be unaffected.
FORKING_CHILD = """
import os, sys, threading, time, weakref, kvtier
sys.path.insert(0, {tests!r})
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
    with kvtier.Client({socket!r}, stall_timeout=30, dial_timeout=30) as own:
        if own.fetch(own.register(LAYOUT), chain(310, 4)).usable_blocks != 4:
            os._exit(5)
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
    script = FORKING_CHILD.format(tests=str(Path(__file__).parent), socket=shared_node.socket)
    subprocess.run([sys.executable, "-W", "error::ResourceWarning", "-c", script], check=True, timeout=120)


# Exits while an array made from a lease still exists.
EXITING_CHILD = """
import os, sys, kvtier
sys.path.insert(0, {tests!r})
from conftest import LAYOUT, chain, write
client = kvtier.Client({socket!r}, stall_timeout=30, dial_timeout=30)
ns = client.register(LAYOUT)
write(client, ns, chain(311, 1))
os.page = client.fetch(ns, chain(311, 1)).page(0)  # collected after the package's modules
"""


def test_exit_with_a_live_view_is_quiet(shared_node: Node) -> None:
    script = EXITING_CHILD.format(tests=str(Path(__file__).parent), socket=shared_node.socket)
    result = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True, timeout=120)
    assert "Exception ignored" not in result.stderr


def report_usable_blocks(socket: str, queue: multiprocessing.Queue) -> None:
    with kvtier.Client(socket, stall_timeout=30, dial_timeout=30) as client:
        queue.put(client.lookup(client.register(LAYOUT), chain(310, 4)).usable_blocks)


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
            f"import sys, os, signal; sys.path.insert(0, {str(Path(__file__).parent)!r}); import kvtier\n"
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
