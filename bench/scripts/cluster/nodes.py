"""kvtier's nodes, on loopback."""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

from demo import WAIT_SECONDS, wait_until
from proxy import accepts_connections, reserve_address
from stores import die_with_parent

from kvtier._util.proxies import open_url


def read_metrics(address: str) -> Counter[str]:
    """Return a server's Prometheus samples, by name and labels."""
    with open_url(f"http://{address}/metrics", timeout=WAIT_SECONDS) as response:
        samples = (line.rpartition(" ") for line in response.read().decode().splitlines() if line[:1].isalpha())
        return Counter({name: float(value) for name, _, value in samples})


def total(metrics: Counter[str], prefix: str) -> int:
    """Return the sum of the samples whose names start with prefix."""
    return int(sum(value for name, value in metrics.items() if name.startswith(prefix)))


class Cluster:
    """Nodes with the same flags. A single one runs standalone."""

    def __init__(self, binary: str, directory: Path, size: int, flags: list[str]) -> None:
        self._binary = binary
        self._directory = directory
        self._flags = flags
        self.nodes = [self._describe(f"node-{i}") for i in range(size)]
        for node in self.nodes:
            self.start(node)
        self.wait_healthy()

    def _describe(self, name: str) -> SimpleNamespace:
        addresses = {flag: reserve_address() for flag in ("listen", "peer-listen", "gossip-listen", "metrics-listen")}
        return SimpleNamespace(name=name, socket=self._directory / f"{name}.sock", addresses=addresses, process=None)

    def start(self, node: SimpleNamespace) -> None:
        """Start a node that is not running, and wait until it is ready."""
        flags = [f"--name={node.name}", f"--socket={node.socket}", "--http-listen=off", "--log-level=warn"]
        flags += self._flags
        flags += [f"--{flag}={address}" for flag, address in node.addresses.items()]
        flags += [f"--fd-socket={node.socket}.fd", f"--dir={self._directory / node.name}"]
        if len(self.nodes) > 1:
            peers = [each.addresses["peer-listen"] for each in self.nodes if each.process and each is not node]
            flags += [f"--join={','.join(peers)}" if peers else "--bootstrap"]
        node.process = subprocess.Popen([self._binary, "serve", *flags], preexec_fn=die_with_parent)

        def is_ready() -> bool:
            if node.process.poll() is not None:
                raise RuntimeError(f"{node.name} exited with code {node.process.returncode}")
            http = node.addresses["metrics-listen"]
            return accepts_connections(http) and bool(read_metrics(http)["kvtier_node_ready"])

        wait_until(node.name, is_ready)

    def command(self, *words: str) -> list[str]:
        """Return a command line that calls the first node."""
        return [self._binary, *words, f"--socket={self.nodes[0].socket}"]

    def wait_healthy(self) -> None:
        subprocess.run(self.command("health", "--wait"), timeout=WAIT_SECONDS, check=True)

    def metrics(self) -> Counter[str]:
        """Return the nodes' samples, summed over them."""
        return sum((read_metrics(node.addresses["metrics-listen"]) for node in self.nodes), Counter())

    def close(self) -> None:
        for node in self.nodes:
            node.process.kill()
            node.process.wait()
