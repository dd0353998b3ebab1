"""Starts the nodes of all tests. It needs only the standard library, because installed_wheel.py has no pytest."""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[4]
SUPPORT = Path(__file__).resolve().parent
BINARY = Path(os.environ.get("KVTIER_BIN", ROOT / "bin" / "kvtier"))


def run_as(user: int | None) -> dict[str, Any]:
    """Return the arguments with which `subprocess` runs a command as a user. None means the current one."""
    return {} if user in (None, os.geteuid()) else {"user": user, "group": user, "extra_groups": []}


def copy_binary_for_anyone(directory: str) -> str:
    """Copy the binary into directory, so that every user who can enter it can execute the copy.

    The original may have been built under a strict umask, or lie in a private directory.
    """
    copy = shutil.copyfile(BINARY, f"{directory}/cli")
    os.chmod(copy, 0o755)
    return copy


class Node:
    """A `kvtier serve` process whose data directory survives restarts. Other keywords become its flags."""

    def __init__(self, directory: Path, *, binary: str | Path = BINARY, user: int | None = None, **flags: str) -> None:
        self._binary = binary
        self._run_as = run_as(user)
        self.name = flags.get("name", "")
        self.directory = directory
        self.socket = flags.get("socket", str(directory / "k.sock"))
        self.address = ""
        self.peers = ""
        self.http_port = 0
        self.metrics = ""
        self.https = ""
        self.frozen = False
        self.flags = {
            "dir": str(directory / "data"),
            "socket": self.socket,
            "http-listen": "off",
            "ram": "256MiB",
            "nvme": "0",
            "log-level": "warn",
            # A busy test machine must not look like a failed node.
            "election-timeout": "4s",
            "peer-timeout": "20s",
        } | {k.replace("_", "-"): v for k, v in flags.items()}
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        """Start the daemon, read its addresses from its "ready" line and wait for its disks."""
        assert self._process is None
        args = [self._binary, "serve", *(f"--{k}={v}" for k, v in self.flags.items())]
        # KVTIER_* variables in the test's environment must not configure the daemon.
        env = {k: v for k, v in os.environ.items() if not k.startswith("KVTIER_")}
        with open(self.directory / "log", "a") as log:
            self._process = subprocess.Popen(
                args, stdout=subprocess.PIPE, stderr=log, text=True, env=env, start_new_session=True, **self._run_as
            )

        assert self._process.stdout is not None
        ready, _, _ = select.select([self._process.stdout], [], [], 60)
        line = self._process.stdout.readline() if ready else ""
        if not line.startswith("ready"):
            self.kill()
            raise AssertionError(f"the daemon did not start: {line!r} {(self.directory / 'log').read_text()}")

        fields = dict(word.split("=", 1) for word in line.split() if "=" in word)
        self.address = fields.get("listen", "off")
        self.peers = fields.get("peers", "")
        self.https = fields.get("https", "off")
        self.metrics = fields.get("metrics", "off")
        self.http_port = int(fields["http"].rpartition(":")[2]) if ":" in fields.get("http", "") else 0
        if fields["disks"] == "loading":
            self._await_disks(env)

    def _await_disks(self, env: dict[str, str]) -> None:
        """Wait until the NVMe tier has loaded its index."""
        args = [self._binary, "tiers", f"--socket={self.socket}", "--output=json"]
        deadline = time.monotonic() + 120
        while '"loading"' in subprocess.check_output(args, text=True, env=env, timeout=60):
            assert time.monotonic() < deadline, "the disk index did not load"
            time.sleep(0.05)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def purge(self) -> None:
        """Purge everything, and wait until that is done."""
        subprocess.run([self._binary, "purge", "--all", "--yes", "--socket", self.socket], check=True, timeout=120)

    def wait_healthy(self) -> None:
        """Wait until every node of the cluster is ready."""
        subprocess.run([self._binary, "health", "--wait", "--socket", self.socket], check=True, timeout=120)

    def status(self) -> str:
        """Return the output of `kvtier status`."""
        command = [self._binary, "status", "--socket", self.socket]
        return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout

    def freeze(self) -> None:
        """Simulate a hang: send SIGSTOP and wait until every thread has stopped."""
        os.kill(self.pid, signal.SIGSTOP)
        tasks = Path(f"/proc/{self.pid}/task")
        deadline = time.monotonic() + 60
        while any((task / "stat").read_text().rpartition(")")[2].split()[0] != "T" for task in tasks.iterdir()):
            assert time.monotonic() < deadline, "the daemon did not stop"
            time.sleep(0.001)
        self.frozen = True

    def thaw(self) -> None:
        """Resume a frozen daemon."""
        self.frozen = False
        os.kill(self.pid, signal.SIGCONT)

    def _signal_and_wait(self, signal_number: signal.Signals) -> None:
        process = self._process
        self._process = None
        if process is None:
            return

        process.send_signal(signal_number)
        process.send_signal(signal.SIGCONT)  # second, so that a frozen daemon answers nothing before it is killed
        try:
            process.wait(40)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(10)
            raise
        finally:
            assert process.stdout is not None
            process.stdout.close()

    def stop(self) -> None:
        self._signal_and_wait(signal.SIGTERM)

    def kill(self) -> None:
        self._signal_and_wait(signal.SIGKILL)


class Nodes:
    """Starts daemons and stops them all on close."""

    def __init__(self) -> None:
        self._nodes: list[Node] = []

    def __call__(self, **flags: str) -> Node:
        # pytest's tmp_path can exceed the length limit of a Unix socket path.
        node = Node(Path(tempfile.mkdtemp(prefix="kvt")), **flags)
        self._nodes.append(node)
        node.start()
        return node

    def close(self) -> None:
        for node in self._nodes:
            node.kill()
            shutil.rmtree(node.directory, ignore_errors=True)
