"""The caches below the engines. Each runs its real connector, and only the copies of page bytes are simulated."""

from __future__ import annotations

import contextlib
import json
import math
import random
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster.nodes import Cluster, total
from demo import WAIT_SECONDS, wait_for_blocks, wait_until

import kvtier
from kvtier import types
from load import cases, clock
from load.cases import BLOCK_BYTES, BLOCK_TOKENS, Scenario
from load.engines import Engine, import_engine
from load.workload import Turn

# Large pages need more staging than the 1% of RAM that a real node sets aside, so it comes on top.
NODE_STAGING_BYTES = 66 << 30
WRITER_STAGING_BYTES = 7 << 30  # Linux refuses a mapping that exceeds the machine's memory

FAULT_SECONDS = 0.5  # into the run
RIVAL_READERS = 16
RIVAL_BLOCKS = 32  # per fetch
RIVAL_TIMEOUT = 2.0
TOKENS = {"engines": "e" * 32, "rival": "r" * 32}  # by tenant


class System:
    """No cache but the engine's own, in the GPUs' memory."""

    prefix_weight = cases.SHARED_PREFIX_WEIGHT  # for the scoring router

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario

    def connector(self, server: int) -> dict[str, Any] | None:
        """Return what configures the cache in an engine on a server."""
        return None

    def attach(self, engine: Engine) -> None:
        """Wait until a new engine can use the cache."""

    def store(self, engine: Engine, server: int, turn: Turn) -> None:
        """Give a server's cache one of the engine's prompts, before the run."""
        if isinstance(self.scenario, cases.Agents):  # the other scenarios' prompts have left the GPUs
            engine.is_timed = False
            engine.finish(turn)
            engine.is_timed = True

    def throttle(self) -> None:
        """Give the devices their rates, once the prompts are stored."""

    def disturb(self) -> contextlib.AbstractContextManager[None]:
        """Inject the scenario's fault and run its rival, until the block ends."""
        return contextlib.nullcontext()

    def counts(self, engines: list[Engine]) -> Counter[str]:
        """Return the totals since the start."""
        return Counter(prefill_tokens=sum(engine.prefill_tokens for engine in engines))

    def close(self) -> None:
        pass


class Infinite(System):
    """A cache without any limit or cost."""

    def connector(self, server: int) -> dict[str, Any]:
        return {"kv_connector": "InfiniteConnector", "kv_connector_module_path": "load.infinite", "kv_role": "kv_both"}


class FileOffloading(System):
    """vLLM's OffloadingConnector, with all of a server's RAM, and a private file tier on its disks."""

    prefix_weight = cases.PRIVATE_PREFIX_WEIGHT

    def __init__(self, scenario: Scenario, directory: Path, job_rate: float) -> None:
        super().__init__(scenario)
        self._directory = directory
        self._job_rate = job_rate
        self._tiers: list[Any] = []

    def connector(self, server: int) -> dict[str, Any]:
        tier = {"type": "FileTier", "module_path": "load.files", "root_dir": str(self._directory)}
        settings = {"spec_name": "TieringSpec", "spec_module_path": "load.files", "secondary_tiers": [tier]}
        settings["cpu_bytes_to_use"] = cases.RAM_BYTES
        return {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}

    def attach(self, engine: Engine) -> None:
        self._tiers += engine.scheduler.connector.connector_scheduler.manager.secondary_tiers

    def throttle(self) -> None:
        from load import files  # SGLang's runs must not import vLLM

        files.Worker.is_timed = True
        for tier in self._tiers:
            tier.read_rate = self.scenario.read_rate
            tier.write_rate = cases.WRITE_RATE
            tier.job_rate = self._job_rate

    def counts(self, engines: list[Engine]) -> Counter[str]:
        return sum((tier.counts for tier in self._tiers), super().counts(engines))


class Kvtier(System):
    """A node on each server, from the build that moves no page bytes; see internal/check/hollow."""

    def __init__(self, scenario: Scenario, directory: Path, binary: str, has_disks: bool) -> None:
        super().__init__(scenario)

        # The last two are what a node would choose on a server with many cores and such a link.
        flags = [f"--ram={cases.RAM_BYTES + NODE_STAGING_BYTES}B", f"--nvme={cases.DISK_BYTES if has_disks else 0}B"]
        flags += ["--peer-connections=4", f"--spill-bandwidth={clock.real_rate(scenario.link_rate) / 8:.0f}B"]
        if scenario.has_rival:
            tenants = [{"name": name, "tokens": [{"secret": token}]} for name, token in TOKENS.items()]
            (directory / "config.yaml").write_text(json.dumps({"tenants": tenants}))
            flags += [f"--config={directory / 'config.yaml'}", "--insecure-listener=peer,gossip"]
        self._cluster = Cluster(binary, directory, scenario.servers, flags)

        self._has_disks = has_disks
        self._token = TOKENS["engines"] if scenario.has_rival else ""
        self._layout: Any = None
        self._writers = [self._connect(server, self._token, WRITER_STAGING_BYTES) for server in range(scenario.servers)]
        self._latest_hashes: list[bytes] = []
        self._rival_prompts: list[list[bytes]] = []

    def _connect(self, server: int, token: str, staging_bytes: int) -> kvtier.Client:
        timeouts = {"stall_timeout": WAIT_SECONDS, "call_timeout": WAIT_SECONDS}
        socket = str(self._cluster.nodes[server].socket)
        return kvtier.Client(socket, token=token, staging_bytes=staging_bytes, **timeouts)

    def connector(self, server: int) -> dict[str, Any]:
        socket = str(self._cluster.nodes[server].socket)
        return import_engine(self.scenario.engine).kvtier_connector(socket, self._token)

    def attach(self, engine: Engine) -> None:
        self._layout = engine.wait_for_layout()
        if self.scenario.is_full:
            for _ in range(cases.RAM_BYTES // (cases.LONG * BLOCK_BYTES) + 2):
                self._write(self._writers[-1], [random.randbytes(32) for _ in range(cases.LONG)])

    def store(self, engine: Engine, server: int, turn: Turn) -> None:
        # An engine that computed the prompts in no time would mislead its connector, so a client writes them.
        hashes = engine.block_hashes(turn)
        if hashes:
            self._write(self._writers[server], hashes)
            self._latest_hashes = hashes

    def _write(self, client: kvtier.Client, hashes: list[bytes]) -> None:
        """Store what a hit on the whole prompt needs."""
        ns = client.register(self._layout)

        # An engine looks a prompt up before it saves it. Without that, the node's eviction policy would take each
        # batch of the write for a prompt of its own, and learn from those.
        client.lookup(ns, hashes, ask_node=True)

        full_parts = sum(1 << i for i, part in enumerate(self._layout.parts) if not part.last_blocks)
        options = {"durable": self._has_disks, "timeout": WAIT_SECONDS, "raise_on_failure": True}
        client.write(ns, hashes, lambda *_: None, parts=full_parts, **options)
        if self.scenario.is_hybrid:
            client.write(ns, hashes[-1:], lambda *_: None, first_block=len(hashes) - 1, parent=hashes[-2], **options)
        if self.scenario.is_on_disk:
            client.demote(ns, hashes)

    def _set_rates(self, server: int, read_rate: float) -> None:
        node = self._cluster.nodes[server]
        rates = {"read": read_rate, "send": self.scenario.link_rate}
        if self.scenario.writes_take_time:
            rates["write"] = cases.WRITE_RATE
        file = Path(f"{node.socket}.rates")
        file.write_text(json.dumps({device: clock.real_rate(rate) for device, rate in rates.items()}))
        node.process.send_signal(signal.SIGUSR2)
        wait_until(f"the rates of {node.name}", lambda: not file.exists())

    def throttle(self) -> None:
        for server, writer in enumerate(self._writers):
            wait_for_blocks(writer, writer.register(self._layout), self._latest_hashes)
            writer.close()
            self._set_rates(server, self.scenario.read_rate)

        if self.scenario.has_rival:
            with self._connect(0, TOKENS["rival"], RIVAL_BLOCKS * BLOCK_BYTES) as client:
                for reader in range(RIVAL_READERS):
                    self._rival_prompts.append([bytes([1 + reader, i] * 16) for i in range(RIVAL_BLOCKS)])
                    self._write(client, self._rival_prompts[-1])

    def _read_as_rival(self, hashes: list[bytes], done: threading.Event) -> None:
        """Fetch a prompt again and again, always more urgently than the engines."""
        with self._connect(-1, TOKENS["rival"], 4096) as client:
            ns = client.register(self._layout)
            evict = client.demote if self.scenario.is_on_disk else client.drop
            while not done.wait(0.05):
                most_urgent = types.LoadKey(id=random.randrange(1, 1 << 64), due=1)
                client.fetch(ns, hashes, timeout=RIVAL_TIMEOUT, load=most_urgent).release()
                evict(ns, hashes)

    def _inject_fault(self) -> None:
        clock.sleep(FAULT_SECONDS)
        if self.scenario.fault == "hung-disk":
            self._set_rates(0, read_rate=1000)  # a page takes a day
        elif self.scenario.fault == "frozen-node":
            self._cluster.nodes[0].process.send_signal(signal.SIGSTOP)

    @contextlib.contextmanager
    def disturb(self) -> Iterator[None]:
        done = threading.Event()
        with ThreadPoolExecutor(RIVAL_READERS + 1) as threads:
            jobs = [threads.submit(self._read_as_rival, hashes, done) for hashes in self._rival_prompts]
            jobs.append(threads.submit(self._inject_fault))
            try:
                yield
            finally:
                done.set()
                self._cluster.nodes[0].process.send_signal(signal.SIGCONT)
            for job in jobs:
                job.result()

    def counts(self, engines: list[Engine]) -> Counter[str]:
        counts = super().counts(engines)
        for engine in engines:
            counts.update(engine.kvtier_counts())

        windows = counts["loads"] if self.scenario.is_hybrid else 0
        counts["used_bytes"] = (counts["hit_tokens"] // BLOCK_TOKENS + windows) * BLOCK_BYTES

        metrics = self._cluster.metrics()
        counts["disk_read_bytes"] = total(metrics, "kvtier_disk_read_bytes_total")
        counts["disk_written_bytes"] = total(metrics, "kvtier_disk_written_bytes_total")
        counts["peer_read_bytes"] = total(metrics, "kvtier_transport_received_bytes_total")
        counts["borrowed_blocks"] = total(metrics, "kvtier_tier_borrowed_blocks_total")
        counts["adopted_blocks"] = total(metrics, "kvtier_tier_adopted_blocks_total")
        counts["dropped_writebacks"] = total(metrics, "kvtier_tier_dropped_writebacks_total")
        return counts

    def close(self) -> None:
        self._cluster.close()


def start(name: str, scenario: Scenario, binary: str, directory: Path) -> System:
    """Start one of cases.SYSTEMS."""
    if name.startswith("kvtier"):
        return Kvtier(scenario, directory, binary, has_disks=name == "kvtier-disk")
    if name.startswith("files"):
        return FileOffloading(scenario, directory, cases.FILE_JOB_RATE if name == "files-limited" else math.inf)
    return Infinite(scenario) if name == "infinite" else System(scenario)
