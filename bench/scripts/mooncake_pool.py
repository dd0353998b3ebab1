"""Runs Mooncake Store on loopback, for the replays through vLLM and SGLang.

A replay runs much faster than its trace. This module keeps Mooncake's timers from costing it hits for that reason.
"""

from __future__ import annotations

import importlib.metadata
import os
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from cluster.nodes import read_metrics
from demo import WAIT_SECONDS, wait_until
from proxy import accepts_connections, reserve_address
from stores import HOST, die_with_parent

PACKAGE = "mooncake-transfer-engine"

# Results of a call for one key. The master evicts only every 10 ms, which is many steps of a replay, and a get can
# outlast the shortened lease.
NO_SPACE, LEASE_EXPIRED = -200, -707

# The master starts to evict at 99.5% of its space, and then evicts 0.5%. The defaults are 90% and 5%.
TIGHT_EVICTION = ("--eviction_high_watermark_ratio=0.995", "--eviction_ratio=0.005")

SHORT_HEARTBEAT = 77  # the interval in seconds that mooncake_heartbeat.c shortens

_MAX_REPEATED_KEYS = 8  # per call; few enough for one lease


class Master:
    """A running master. Starting one also makes the clients of this process and its children use loopback.

    Attributes:
        client_settings: How a client reaches it, with the names that both engines use.
    """

    def __init__(self, flags: Sequence[str]) -> None:
        rpc, self._http = reserve_address(), reserve_address()
        command = [
            importlib.metadata.distribution(PACKAGE).locate_file("mooncake/mooncake_master"),
            *(f"--rpc_address={HOST}", f"--rpc_port={rpc.rpartition(':')[2]}"),
            *(f"--metrics_host={HOST}", f"--metrics_port={self._http.rpartition(':')[2]}"),
            "--enable_metric_reporting=false",
            "--default_kv_lease_ttl=100ms",  # by default, a read protects a block for 10 s, which is much of a run
            "--client_ttl=600",  # a busy machine must not look like a failure
            *flags,
        ]
        os.environ.update(GLOG_minloglevel="3", MC_LOG_LEVEL="ERROR")  # each repeated call would log an error
        os.environ.update(MC_STORE_MEMCPY="1", MC_TCP_ENABLE_CONNECTION_POOL="1", MC_TCP_BIND_ADDRESS=HOST)
        os.environ.update(MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER="4096")  # a long prompt has many small pages

        self._process = subprocess.Popen(command, preexec_fn=die_with_parent)
        wait_until("Mooncake's master", lambda: accepts_connections(rpc))
        self.client_settings = {"metadata_server": "P2PHANDSHAKE", "master_server_address": rpc, "protocol": "tcp"}

    def metrics(self) -> Counter[str]:
        return read_metrics(self._http)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def repeat(call: Callable[..., Sequence[int]], error: int, columns: Sequence[Sequence[Any]], *rest: Any) -> list[int]:
    """Make a batch call, and repeat it for the keys that fail with the error.

    Args:
        call: Takes the columns and then the rest, and returns a result for each key.
        error: NO_SPACE or LEASE_EXPIRED.
        columns: The arguments that have an item for each key.
        rest: The other arguments.

    Returns:
        Each key's last result. It is still the error if the machine was too slow, which must void the run.
    """
    results = list(call(*columns, *rest))
    deadline = time.monotonic() + WAIT_SECONDS
    while error in results and time.monotonic() < deadline:
        time.sleep(0.005)
        rows = [row for row, result in enumerate(results) if result == error][:_MAX_REPEATED_KEYS]
        again = call(*([column[row] for row in rows] for column in columns), *rest)
        for row, result in zip(rows, again, strict=True):
            results[row] = result
    return results
