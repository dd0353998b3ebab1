"""The systems that peers.py compares, behind one interface.

Each store runs in a process of its own, with a temporary working directory, and imports only its own
client library.
"""

from __future__ import annotations

import abc
import ctypes
import fcntl
import importlib.metadata
import mmap
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

MIB = 1 << 20
BUFFER_BYTES = 64 * MIB  # moved by one sample
CAPACITY_BYTES = 256 * MIB  # large enough that nothing is evicted
HOST = "127.0.0.1"
WAIT_SECONDS = 60

Pages = npt.NDArray[np.uint8]  # one page per row


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise RuntimeError(failure)


def wait_for(what: str, ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not ready():
        require(time.monotonic() < deadline, f"timed out waiting for {what}")
        time.sleep(0.005)


def die_with_parent() -> None:
    """Make the kernel kill this process when its parent exits."""
    set_parent_death_signal = 1
    ctypes.CDLL(None).prctl(set_parent_death_signal, signal.SIGKILL)


def _free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return listener.getsockname()[1]


def _wait_for_port(name: str, port: int) -> None:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    wait_for(name, is_listening)


def _shared_buffer() -> tuple[int, Pages]:
    """Return the descriptor and a mapping of a new shared memory buffer."""
    fd = os.memfd_create("pages", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
    os.ftruncate(fd, BUFFER_BYTES)
    pages = np.frombuffer(mmap.mmap(fd, BUFFER_BYTES), np.uint8)

    # Another process can map it safely if it has no holes, F_SEAL_SHRINK and F_SEAL_FUTURE_WRITE.
    pages.fill(0)
    fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | 16)
    return fd, pages


class Store(abc.ABC):
    """A key-value store for pages. put reads rows of `source`, and get fills rows of `destination`."""

    version: str
    reports_put = True  # false if put takes a shorter path than get, and so is not comparable

    def __init__(self) -> None:
        self.servers: list[subprocess.Popen[bytes]] = []
        self.source_fd, self.source = _shared_buffer()
        _, self.destination = _shared_buffer()

    def start_server(self, *command: object, stdout: int | None = None) -> subprocess.Popen[bytes]:
        server = subprocess.Popen([str(word) for word in command], stdout=stdout, preexec_fn=die_with_parent)
        self.servers.append(server)
        return server

    def cpu_seconds(self) -> float:
        """Return the CPU time of the client and its servers."""
        # The servers' clock IDs are built as in clock_getcpuclockid(3).
        return time.process_time() + sum(time.clock_gettime(~server.pid << 3 | 2) for server in self.servers)

    def new_key(self) -> Any:
        return os.urandom(32)

    def set_page_bytes(self, page_bytes: int) -> None:
        """Prepare for pages of another size. It is not timed."""
        self.page_bytes = page_bytes

    @abc.abstractmethod
    def put(self, keys: list[Any], pages: Pages) -> None: ...

    @abc.abstractmethod
    def get(self, keys: list[Any], pages: Pages) -> None: ...

    @abc.abstractmethod
    def lookup(self, keys: list[Any]) -> int:
        """Return how many of the keys the reader can find."""

    @abc.abstractmethod
    def remove(self, keys: list[Any]) -> None: ...


class Memcpy(Store):
    """A dictionary and one copy, which shows the cost of this harness."""

    def __init__(self) -> None:
        super().__init__()
        self.version = f"numpy {np.__version__}"
        self._pages: dict[bytes, Pages] = {}
        _, self._memory = _shared_buffer()

    def set_page_bytes(self, page_bytes: int) -> None:
        self._free_slots = iter(self._memory.reshape(-1, page_bytes))

    def put(self, keys: list[Any], pages: Pages) -> None:
        for key, page in zip(keys, pages, strict=True):
            self._pages[key] = slot = next(self._free_slots)
            slot[:] = page

    def get(self, keys: list[Any], pages: Pages) -> None:
        for key, page in zip(keys, pages, strict=True):
            page[:] = self._pages[key]

    def lookup(self, keys: list[Any]) -> int:
        return sum(key in self._pages for key in keys)

    def remove(self, keys: list[Any]) -> None:
        for key in keys:
            del self._pages[key]


class Kvtier(Store):
    """kvtier's Python client.

    Args:
        binary: Path of the kvtier program.
        mode: "local" uses shared memory. "registered" also registers the source buffer with HostRows.
            "rpc" is like "local", but looks up over gRPC instead of in the presence index.
            "peer" reads through a local node from a second one. "stream" is a TCP client without a node.
        tls: Use TLS between the nodes of "peer".
    """

    def __init__(self, binary: str, mode: str, tls: bool = False) -> None:
        import kvtier

        super().__init__()
        self._kvtier, self._binary, self._mode, self._tls = kvtier, binary, mode, tls
        self._namespaces: dict[int, Any] = {}
        self._host_rows: dict[int, Any] = {}
        self.version = self._run("--version").split()[-1]
        if tls:
            self._run("cert", "ca", "--dir=.")
            self._run("cert", "gossip-key", "--file=gossip.key")

        if mode == "peer":
            self.reports_put = False
            cluster_flags = [
                "--nvme=64MiB",
                "--flush-after=24h",
                f"--peer-listen={HOST}:0",
                f"--gossip-listen={HOST}:0",
            ]
            first = self._start_node("a", *cluster_flags, "--bootstrap")
            self._start_node("b", *cluster_flags, f"--join={first['peers']}")
            self._writer, self._reader = self._connect(socket="a/socket"), self._connect(socket="b/socket")
        elif mode == "stream":
            node = self._start_node("a", "--nvme=0", f"--listen={HOST}:0")
            self._writer = self._reader = self._connect(address=node["listen"])
        else:
            self._start_node("a", "--nvme=0")
            self._writer = self._reader = self._connect(socket="a/socket")

    def _run(self, *arguments: str) -> str:
        return subprocess.check_output([self._binary, *arguments], text=True)

    def _start_node(self, name: str, *flags: str) -> dict[str, str]:
        """Start a node and return the fields of its ready line."""
        directory = Path(name).resolve()
        flags += (f"--name={name}", f"--dir={directory}", f"--socket={directory}/socket", f"--ram={CAPACITY_BYTES}")
        if self._tls:
            self._run("cert", "issue", "--dir=.", f"--node={name}", f"--host={HOST}")
            flags += (f"--tls-cert=node-{name}.pem", f"--tls-key=node-{name}-key.pem")
            flags += ("--tls-ca=ca.pem", "--gossip-key=gossip.key")

        node = self.start_server(self._binary, "serve", "--http-listen=off", *flags, stdout=subprocess.PIPE)
        words = node.stdout.readline().decode().split()
        require(words[:1] == ["ready"], "kvtier did not start")
        return dict(word.split("=", 1) for word in words if "=" in word)

    def _connect(self, socket: str = "", **options: Any) -> Any:
        client = self._kvtier.Client(socket and os.path.abspath(socket), stall_timeout=5, **options)
        client.wait_ready(WAIT_SECONDS)
        return client

    def set_page_bytes(self, page_bytes: int) -> None:
        from kvtier.hostrows import HostRows

        super().set_page_bytes(page_bytes)
        if page_bytes in self._namespaces:
            return

        layout = self._kvtier.Layout(
            model="peers",
            kv_dtype="float16",
            attention="gqa",
            layers=1,
            engine_layout="peers/1",
            hash_algorithm="peers",
            block_tokens=16,
            parts=(self._kvtier.Part("kv", page_bytes=page_bytes),),
        )
        self._reader.register(layout)
        self._namespaces[page_bytes] = self._writer.register(layout)
        if self._mode == "registered":
            client = self._connect(socket="a/socket", fences=True, staging_bytes=4096)
            self._host_rows[page_bytes] = HostRows(client, self.source_fd, page_bytes, BUFFER_BYTES // page_bytes)

    @property
    def _namespace(self) -> Any:
        return self._namespaces[self.page_bytes]

    def put(self, keys: list[Any], pages: Pages) -> None:
        if self._mode == "registered":
            first = (pages.ctypes.data - self.source.ctypes.data) // self.page_bytes
            self._host_rows[self.page_bytes].store(self._namespace, keys, range(first, first + len(keys)))
        else:
            self._writer.write(
                self._namespace, keys, lambda i, _, page: np.copyto(page, pages[i]), raise_on_failure=True
            )

    def get(self, keys: list[Any], pages: Pages) -> None:
        with self._reader.fetch(self._namespace, keys, timeout=20) as lease:
            for page, stored in zip(pages, lease.pages(), strict=True):
                page[:] = stored
            del stored  # a live view would delay the release

    def lookup(self, keys: list[Any]) -> int:
        if self._mode == "rpc":
            return self._reader.lookup(self._namespace, keys, ask_node=True).usable_blocks
        return self._reader.lookup(self._namespace, keys).usable_blocks

    def remove(self, keys: list[Any]) -> None:
        self._writer.drop(self._namespace, keys)
        if self._reader is not self._writer:
            self._reader.drop(self._namespace, keys)
            time.sleep(0.03)  # keeps the directory's work out of the next store's sample


class Redis(Store):
    """redis-py with hiredis, using MSET and MGET over a Unix socket or TCP."""

    def __init__(self, unix: bool) -> None:
        import hiredis
        import redis

        super().__init__()
        port, path = _free_port(), Path("socket").resolve()
        self.start_server("redis-server", "--bind", HOST, "--port", port, "--unixsocket", path, "--save", "")
        _wait_for_port("redis-server", port)
        wait_for("redis-server", path.exists)

        url = f"unix://{path}" if unix else f"redis://{HOST}:{port}"
        self._redis = redis.Redis.from_url(url, socket_read_size=MIB, protocol=2)
        server = self._redis.info()["redis_version"]
        self.version = f"{server}, redis-py {redis.__version__}, hiredis {hiredis.__version__}"

    def put(self, keys: list[Any], pages: Pages) -> None:
        self._redis.mset({key: page.data for key, page in zip(keys, pages, strict=True)})

    def get(self, keys: list[Any], pages: Pages) -> None:
        for page, value in zip(pages, self._redis.mget(keys), strict=True):
            page.data[:] = value

    def lookup(self, keys: list[Any]) -> int:
        return self._redis.exists(*keys)

    def remove(self, keys: list[Any]) -> None:
        self._redis.delete(*keys)


class Mooncake(Store):
    """Mooncake Store's zero-copy batch calls on registered buffers.

    Args:
        mode: "embedded" keeps the pages in this process. "daemon" keeps them in mooncake_client and
            shares the buffers with it. "tcp" reaches mooncake_client over TCP.
    """

    def __init__(self, mode: str) -> None:
        super().__init__()
        os.environ.update(
            GLOG_minloglevel="1",
            MC_STORE_MEMCPY="0" if mode == "tcp" else "1",
            MC_TCP_BIND_ADDRESS=HOST,
            # TCP is faster with pooled connections and large slices. One call has up to 2,048 transfers.
            MC_TCP_ENABLE_CONNECTION_POOL="1",
            MC_TCP_SLICE_SIZE=str(2 * MIB),
            MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER="4096",
        )
        from mooncake import store

        self.version = importlib.metadata.version("mooncake-transfer-engine-non-cuda")
        programs = Path(store.__file__).parent
        master = self._start_master(programs)
        daemon = "" if mode == "embedded" else self._start_daemon(programs, master)

        self._store = store.MooncakeDistributedStore()
        if mode == "daemon":
            require(self._store.setup_dummy(0, 16 * MIB, daemon) == 0, "setup_dummy failed")
            self._allocator = store.MooncakeHostMemAllocator()
            self.source, self.destination = self._allocate(), self._allocate()
        else:
            segment = CAPACITY_BYTES if mode == "embedded" else 0
            status = self._store.setup(HOST, "P2PHANDSHAKE", segment, 16 * MIB, "tcp", "", master)
            require(status == 0, "setup failed")

        for buffer in (self.source, self.destination):
            require(self._store.register_buffer(buffer.ctypes.data, BUFFER_BYTES) == 0, "register_buffer failed")

    def _start_master(self, programs: Path) -> str:
        port = _free_port()
        self.start_server(
            programs / "mooncake_master",
            f"--rpc_address={HOST}",
            f"--rpc_port={port}",
            f"--metrics_host={HOST}",
            f"--metrics_port={_free_port()}",
            "--enable_metric_reporting=false",
        )
        _wait_for_port("mooncake_master", port)
        return f"{HOST}:{port}"

    def _start_daemon(self, programs: Path, master: str) -> str:
        port = _free_port()
        self.start_server(
            programs / "mooncake_client",
            f"--host={HOST}",
            f"--port={port}",
            "--metadata_server=P2PHANDSHAKE",
            f"--master_server_address={master}",
            f"--global_segment_size={CAPACITY_BYTES}",
        )
        _wait_for_port("mooncake_client", port)
        return f"{HOST}:{port}"

    def _allocate(self) -> Pages:
        memory = (ctypes.c_uint8 * BUFFER_BYTES).from_address(self._allocator.alloc(BUFFER_BYTES))
        return np.frombuffer(memory, np.uint8)

    def _addresses_and_sizes(self, pages: Pages) -> tuple[list[int], list[int]]:
        start = pages.ctypes.data
        return list(range(start, start + pages.size, self.page_bytes)), [self.page_bytes] * len(pages)

    def new_key(self) -> Any:
        return os.urandom(16).hex()

    def put(self, keys: list[Any], pages: Pages) -> None:
        require(not any(self._store.batch_put_from(keys, *self._addresses_and_sizes(pages))), "batch_put_from failed")

    def get(self, keys: list[Any], pages: Pages) -> None:
        require(min(self._store.batch_get_into(keys, *self._addresses_and_sizes(pages))) > 0, "batch_get_into failed")

    def lookup(self, keys: list[Any]) -> int:
        return self._store.batch_is_exist(keys).count(1)

    def remove(self, keys: list[Any]) -> None:
        require(not any(self._store.batch_remove(keys, True)), "batch_remove failed")


class LMCache(Store):
    """LMCache's storage manager with its RAM tier, called in process.

    An engine reaches the manager through LMCache's server, whose messaging is not measured here. That
    omission favors LMCache.
    """

    def __init__(self) -> None:
        super().__init__()
        os.environ.update(LMCACHE_TRACK_USAGE="false", DO_NOT_TRACK="1", LMCACHE_LOG_LEVEL="WARNING")
        import torch
        from lmcache.v1.distributed import api, config, storage_manager

        self._torch, self._api, self._owners_of = torch, api, storage_manager.l1_owners_of
        self.version = importlib.metadata.version("lmcache")
        memory = config.L1MemoryManagerConfig(CAPACITY_BYTES, use_lazy=False, shm_name="")
        self._manager = storage_manager.StorageManager(
            config.StorageManagerConfig(config.L1ManagerConfig(memory), config.EvictionConfig("LRU"))
        )
        (self._ram,) = self._manager.l1_managers()  # reading it directly is twice as fast as a prefetch task

    def new_key(self) -> Any:
        return self._api.ObjectKey(chunk_hash=os.urandom(32), model_name="peers", kv_rank=0)

    def set_page_bytes(self, page_bytes: int) -> None:
        self._layout = self._api.MemoryLayoutDesc([self._torch.Size([page_bytes])], [self._torch.uint8])

    def put(self, keys: list[Any], pages: Pages) -> None:
        reserved = self._manager.reserve_write(keys, self._layout)
        for key, page in zip(keys, pages, strict=True):
            reserved[key].raw_data.numpy()[:] = page
        self._manager.finish_write(keys, self._owners_of(reserved))

    def get(self, keys: list[Any], pages: Pages) -> None:
        found = self._ram.reserve_read(keys)
        for key, page in zip(keys, pages, strict=True):
            _, stored = found[key]
            page[:] = stored.raw_data.numpy()
        self._ram.finish_read(keys)

    def lookup(self, keys: list[Any]) -> int:
        found = self._ram.reserve_read(keys)
        self._ram.finish_read(keys)
        return sum(stored is not None for _, stored in found.values())

    def remove(self, keys: list[Any]) -> None:
        self._manager.delete_l1_keys(keys)
