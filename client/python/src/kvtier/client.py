"""The synchronous kvtier client."""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

import grpc
import numpy as np

from kvtier import _stream
from kvtier._memory.extents import SLOT, ByteArray, Mapping, SlotTable
from kvtier._memory.pool import CAPTURES, Pool
from kvtier._memory.presence import RUN_BLOCKS, Query
from kvtier._transport.connection import Connection, Timeouts
from kvtier._transport.mux import Waiter
from kvtier._transport.reconnector import Reconnector
from kvtier._transport.reports import Fields
from kvtier._transport.target import Target, default_socket
from kvtier._util.interrupts import shielded
from kvtier.errors import (
    ClosedError,
    ExpiredError,
    InvalidError,
    KvtierError,
    UnavailableError,
    copy_error,
)
from kvtier.lease import Lease, LeaseState
from kvtier.prefetch import Ticket
from kvtier.reservation import PendingCommit, Reservation, Writer, check_lengths, reservation_from_response
from kvtier.types import (
    BLOCK_HASH_BYTES,
    MAX_CALL_BLOCKS,
    PROTOCOL_VERSION,
    Admission,
    EngineInstance,
    Hashes,
    ItemOutcome,
    Layout,
    LoadKey,
    Mode,
    Namespace,
    Prefix,
    Prompt,
    Reason,
    RetainMode,
    Retention,
    Tier,
    WriteOutcome,
    count_blocks,
    decode_item_outcomes,
    decode_misses,
    decode_parts,
    decode_tiers,
    encode_parts,
    enum_value,
    from_duration,
    pack_hashes,
    part_numbers,
    to_duration,
    unpack_hashes,
)
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

_RESPONSE_MARGIN = 0.002  # seconds of the caller's deadline reserved for the response
# A node drops an empty namespace after a day without use, unless an attachment refers to it. Remote
# clients have no attachment, so they register again after this many seconds.
_REGISTER_INTERVAL = 6 * 3600.0
_DEFAULT_RESERVE_TIMEOUT = 1.0  # matches the node's default

_REMOTE_POOL_ERROR = (
    "the device pool is only available to local clients: create the client with socket=, or "
    "omit device_pool and target_tier=Tier.HBM and copy the streamed pages to your device"
)

_open_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class Client:
    """A thread-safe client for one kvtier node.

    A local client (`socket`) reads and writes pages in shared memory. A remote client (`address`)
    streams them over gRPC.

    The client reconnects in the background. Besides the errors listed for each method, any call can
    raise UnavailableError (the node is down or hung), ExpiredError (the call timed out),
    ClosedError or ForkedError. Engines should treat all of them as cache misses.

    A client that is garbage collected closes itself, once its leases and reservations are gone too. A
    KeyboardInterrupt leaves it usable, but the interrupted call may still take effect.

    All durations are in seconds. `parts` arguments are bit masks over `Layout.parts`. Arguments of
    type Hashes are a sequence of 32-byte hashes or, which is faster, their concatenation.
    """

    def __init__(
        self,
        socket: str = "",
        *,
        address: str = "",
        tls: grpc.ChannelCredentials | None = None,
        tls_name: str = "",
        token: str = "",
        engine: str = "python",
        engine_version: str = "",
        setting_digests: dict[str, int] | None = None,
        group: str = "",
        group_secret: bytes = b"",
        ranks: Sequence[int] = (),
        staging_bytes: int = 0,
        read_buffer_bytes: int = 1 << 30,
        call_timeout: float = 5.0,
        stall_timeout: float = 0.048,
        dial_timeout: float = 2.0,
        max_lease_duration: float = 600.0,
        fences: bool = False,
        device_pool: bool = False,
        pool_near: int = 0,
        device: str = "",
        cluster_tls: grpc.ChannelCredentials | None = None,
        prefill_rate: float = 0.0,
        instance: EngineInstance | None = None,
    ) -> None:
        """Create a client and try to connect once. An unreachable node is not an error.

        Args:
            socket: Unix socket of a local node. Defaults to `default_socket()`.
            address: host:port of a remote node, instead of socket.
            tls: Credentials for address.
            tls_name: Name to expect in the certificate of every node, instead of the host that is
                dialed. Defaults to $KVTIER_TLS_NAME.
            token: Bearer token that selects the tenant. Defaults to $KVTIER_TOKEN.
            engine: Engine name shown in the node's status.
            engine_version: Engine version shown in the node's status.
            setting_digests: A 32-bit digest of each setting that counts towards the engine's layouts, so that
                the node's status can name those that separate two engines. At most 128 names, of up to 96
                letters, digits and underscores. They do not change a namespace.
            group: Name shared by the processes of one engine. The node uses their ranks to tell when
                a block is complete, and to prefetch parts to the right devices.
            group_secret: 16 to 64 bytes shared by the group.
            ranks: Ranks served by this process. They select the default parts.
            staging_bytes: Memory for uncommitted pages. 0 means the node's default, or 64 MiB for a
                remote client.
            read_buffer_bytes: Limit on the memory held by a remote client's leases.
            call_timeout: Default RPC timeout. A call that lets the node wait, such as
                `fetch(timeout=...)`, times out after the sum of both timeouts.
            stall_timeout: The client treats the node as hung if it sends nothing for this long plus
                the network latency.
            dial_timeout: Timeout of one connection attempt.
            max_lease_duration: How long the client keeps renewing a lease automatically.
            fences: Request fence counters, which `HostRows` needs.
            device_pool: Map the node's HBM pool, if any, for `fetch(target_tier=Tier.HBM)`. If it
                cannot be mapped, the client logs why and works from RAM.
            pool_near: A GPU address, such as that of the KV cache. The pool is mapped within 4 TiB
                of it if the driver allows.
            device: The GPU that this process runs on: its UUID, or the node's name for it, such as
                "cuda:3". By default, the node's devices are assigned to the ranks in order.
            cluster_tls: Credentials for other nodes of the cluster. Defaults to tls.
            prefill_rate: Engine prefill speed in tokens per second, or 0 if unknown. The node uses
                it to compare migrating a session with recomputing it.
            instance: Registers the engine with the router API while this local client is attached.

        Raises:
            InvalidError: An argument is invalid.
            DeniedError: The node rejected the credentials.
            IncompatibleError: The node's protocol or device is not supported.
        """
        if not socket and not address:
            socket = default_socket()
        # A token that came from a file, such as a Kubernetes secret, often ends in a newline.
        token = (token or os.environ.get("KVTIER_TOKEN", "")).strip()
        tls_name = tls_name or os.environ.get("KVTIER_TLS_NAME", "")
        self._target = Target(socket, address, tls, token, tls_name)
        self._target.validate()
        self._cluster_tls = cluster_tls or tls
        if bool(group) != bool(group_secret) or (group_secret and not 16 <= len(group_secret) <= 64):
            raise InvalidError("a group needs a name and a secret of 16 to 64 bytes")
        shortest_timeout = min(call_timeout, stall_timeout, dial_timeout, max_lease_duration)
        if shortest_timeout <= 0 or min(staging_bytes, read_buffer_bytes) < 0:
            raise InvalidError("timeouts must be positive and sizes must not be negative")
        if device_pool and address:
            raise InvalidError(_REMOTE_POOL_ERROR)
        if instance and address:
            raise InvalidError("an engine registers at its local node: create the client with socket=")
        if prefill_rate != 0 and not 1 <= prefill_rate < math.inf:
            raise InvalidError(f"prefill_rate is {prefill_rate}, want at least 1 token per second, or 0 if unknown")

        self._prefill_rate = prefill_rate
        self.timeouts = Timeouts(call_timeout, stall_timeout, dial_timeout, max_lease_duration)
        self.ranks = tuple(ranks)
        self.read_budget = _stream.Budget(read_buffer_bytes)
        self.write_budget = _stream.Budget(staging_bytes or 64 << 20)
        hello = pb.Hello(
            protocol_version=PROTOCOL_VERSION,
            engine=engine,
            engine_version=engine_version,
            setting_digests=setting_digests,
            group_id=group,
            group_secret=group_secret,
            staging_bytes=staging_bytes,
            ranks=ranks,
            fences=fences,
            device_pool=device_pool,
            presence=True,
            device=device,
            instance=instance.to_proto() if instance else None,
        )
        self._lock = threading.Lock()
        self._namespaces: dict[bytes, Namespace] = {}
        self._queries: dict[tuple[bytes, int], Query] = {}  # by namespace and parts
        self._reconnector = Reconnector(self, self._target, self.timeouts, hello, pool_near)
        self._reconnector.start()
        _open_clients.add(self)

    def beside(self, address: str) -> Client:
        """Connect to another node of the cluster with the same settings: credentials and timeouts.

        Args:
            address: The node's host:port.

        Returns:
            A remote client, which the caller must close.
        """
        return Client(
            address=address,
            tls=self._cluster_tls,
            tls_name=self._target.tls_name,
            token=self._target.token,
            call_timeout=self.timeouts.call,
            stall_timeout=self.timeouts.stall,
            dial_timeout=self.timeouts.dial,
        )

    def _connection(self) -> Connection:
        """Return the current connection. A remote client first refreshes its namespaces if they are due."""
        conn = self._reconnector.connection()
        if conn.streamed and time.monotonic() - conn.registered_at > _REGISTER_INTERVAL:
            self._register_all(conn)
        return conn

    def _local_connection(self, operation: str) -> Connection:
        """Return the current connection, or raise InvalidError if the client is remote."""
        conn = self._connection()
        if conn.streamed:
            raise InvalidError(f"{operation} needs a local node: create the client with socket=")
        return conn

    def _split_timeout(self, timeout: float, call_timeout: float | None, minimum: float) -> tuple[float, float]:
        """Return the RPC timeout and the part of it that the node may spend waiting."""
        if call_timeout is None:
            return timeout + self.timeouts.call, timeout
        return call_timeout, max(min(timeout, call_timeout - _RESPONSE_MARGIN), minimum)

    def _register_all(self, conn: Connection) -> None:
        """Register all known namespaces on conn."""
        for ns in list(self._namespaces.values()):
            try:
                self._register(conn, ns.layout, ns.salt)
            except (UnavailableError, ExpiredError):  # transient: retry on the next connection
                raise
            except KvtierError as e:
                log.warning("cannot register namespace %s again: %s", ns, e)
        conn.registered_at = time.monotonic()

    @property
    def attached(self) -> bool:
        """Whether the client is connected to a responsive node."""
        return self._reconnector.attached

    @property
    def streamed(self) -> bool:
        """Whether this is a remote client, which copies pages instead of mapping them."""
        return bool(self._target.address)

    @property
    def socket(self) -> str:
        """Path of the node's socket; empty for a remote client."""
        return self._target.socket

    @property
    def attachment(self) -> bytes:
        """The current attachment ID; empty if remote or disconnected."""
        conn = self._reconnector.conn
        return conn.attachment if conn is not None else b""

    @property
    def node(self) -> bytes:
        """The node's ID; empty if remote or disconnected."""
        conn = self._reconnector.conn
        return conn.node if conn is not None else b""

    @property
    def tenant(self) -> str:
        """The client's tenant; empty if remote or disconnected."""
        conn = self._reconnector.conn
        return conn.tenant if conn is not None else ""

    @property
    def mapped_bytes(self) -> int:
        """Bytes of node memory mapped by the current attachment."""
        conn = self._reconnector.conn
        return conn.extents.mapped_bytes if conn is not None and conn.extents is not None else 0

    def _mappings(self) -> list[Mapping]:
        """Return the host memory that the current attachment has mapped."""
        conn = self._reconnector.conn
        return conn.extents.host_mappings() if conn is not None and conn.extents is not None else []

    def _writable(self, mapping: Mapping) -> contextlib.AbstractContextManager[None]:
        """See `ExtentSet.writable`."""
        conn = self._reconnector.conn
        if conn is None or conn.extents is None or mapping not in conn.extents.host_mappings():
            raise UnavailableError(f"the node has withdrawn extent {mapping.id}")
        return conn.extents.writable(mapping)

    def pool(self) -> Pool:
        """Describe the node's device pool.

        Returns:
            The device and the address at which the pool is mapped in this process.

        Raises:
            InvalidError: This client has no pool. The message gives the reason.
        """
        conn = self._local_connection("pool")
        assert conn.extents is not None
        return conn.extents.require_pool().pool

    def capturing(self) -> AbstractContextManager[None]:
        """Protect a CUDA graph capture: `with client.capturing(), torch.cuda.graph(graph): ...`.

        Releasing a GPU lease synchronizes the device, which would invalidate the capture.

        Returns:
            A context manager that defers such releases for every client in the process. Inside it,
            `Lease.check` and `Lease.release` raise InvalidError on the capturing thread.
        """
        return CAPTURES.capturing()

    def wait_ready(self, timeout: float) -> None:
        """Wait until the client is connected.

        Args:
            timeout: Maximum time to wait.

        Raises:
            UnavailableError: Still not connected; the message gives the cause.
        """
        self._reconnector.wait_ready(timeout)

    def _seconds_since_stall(self) -> float:
        """Return how long ago the node was last found hung, or infinity if it never was or the connection is lost."""
        conn = self._reconnector.conn
        return time.monotonic() - conn.tripped_at if conn is not None and conn.error is None else math.inf

    def close(self) -> None:
        """Disconnect and end all leases, reservations and prefetches. Idempotent.

        Existing arrays stay readable: the node does not reuse their memory until they are
        collected.
        """
        self._reconnector.close()
        _open_clients.discard(self)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    # Namespaces.

    def register(self, layout: Layout, salt: bytes = b"") -> Namespace:
        """Register a namespace. The client registers it again after every reconnect.

        Args:
            layout: Describes the pages.
            salt: Separates namespaces that have the same layout.

        Returns:
            The namespace to pass to other calls.

        Raises:
            BadLayoutError: The node rejected the layout.
        """
        ns = Namespace(self._register(self._connection(), layout, salt).namespace_id, layout, salt)
        with self._lock:
            self._namespaces[ns.id] = ns
        return ns

    def declare_private_hashes(self, reason: str = "") -> None:
        """Tell the node that this engine's block hashes no longer follow from its tokens.

        Call it when a weight update changes their salt. Routers' token queries then report an error
        for the engine. It never waits or fails, and lasts until the client is closed.

        Args:
            reason: Why the engine shares no pages, which `kvtier status` shows until the next call. Leave it
                empty if engines with the same weights have the same salt.
        """
        text = reason.encode(errors="replace").decode()  # it may quote a path that is not UTF-8
        self._reconnector.declare(pb.AttachRequest(private_hashes=pb.PrivateHashes(reason=text)))

    def declare_spot_check_failure(self, stopped: bool, stored_nan: bool = False) -> None:
        """Tell the node that stored pages differ from what this engine computes.

        `kvtier status` and the node's metrics then report it until the client is closed. It never
        waits or fails. A remote client sends nothing.

        Args:
            stopped: The engine no longer loads or saves.
            stored_nan: A stored page holds NaN or infinity.
        """
        self._reconnector.declare(
            pb.AttachRequest(spot_check_failure=pb.SpotCheckFailure(stopped=stopped, stored_nan=stored_nan))
        )

    def declare_cpu_copies(self, cause: pb.CpuCopyCause) -> None:
        """Tell the node why this worker's loads lack DMA, or with an unspecified cause that they use it again.

        `kvtier status` and the node's metrics report the cause. It never waits or fails.
        """
        self._reconnector.declare(pb.AttachRequest(cpu_copies=pb.CpuCopies(cause=cause)))

    def sibling_sizes(self, ns: Namespace) -> tuple[tuple[int, ...], tuple[bytes, int]]:
        """Ask the node for the tensor-parallel sizes of a namespace's siblings in the cluster.

        Args:
            ns: A registered namespace. It has no siblings unless its layout has a reshard_format.

        Returns:
            The sizes in ascending order, and the value of `namespace_version` for which they are valid.
        """
        conn = self._connection()
        response = self._register(conn, ns.layout, ns.salt)
        return tuple(response.sibling_sizes), (conn.attachment, response.namespace_version)

    @property
    def namespace_version(self) -> tuple[bytes, int] | None:
        """A value that changes when a namespace may have a new sibling; None if that cannot be known."""
        conn = self._reconnector.conn
        table = conn.extents.presence if conn is not None and conn.extents is not None else None
        return (conn.attachment, table.namespace_version) if conn is not None and table is not None else None

    def _register(self, conn: Connection, layout: Layout, salt: bytes) -> pb.RegisterNamespaceResponse:
        request = pb.RegisterNamespaceRequest(
            layout=layout.to_proto(),
            salt=salt,
            aliases=layout.aliases,
            attachment=conn.attachment,
            prefill_tokens_per_second=self._prefill_rate,
        )
        response: pb.RegisterNamespaceResponse = conn.unary(
            conn.pages.RegisterNamespace, request, "register namespace", self.timeouts.call
        )
        if len(response.namespace_id) != 32:
            raise InvalidError(f"register namespace: got an ID of {len(response.namespace_id)} bytes, want 32")
        return response

    # Reading.

    def peek(
        self,
        ns: Namespace,
        hashes: Hashes,
        parts: int = 0,
        *,
        first_block: int = 0,
        counted: bool = True,
        all_tiers: bool = False,
        prompt: Prompt | None = None,
    ) -> Prefix | None:
        """Look up a prefix in the node's presence index. Never blocks or makes an RPC.

        A miss is final. A hit is a hint that `fetch` confirms.

        Args:
            ns: A registered namespace.
            hashes: Block hashes from the start of the chain.
            parts: Required parts, or 0 for all.
            first_block: The caller has the blocks before this one, so they need not be stored.
            counted: Count the misses in the node's hit rate, in the background.
            all_tiers: Report the tiers of blocks beyond the usable prefix too. Otherwise they may be NONE.
            prompt: As for `lookup`.

        Returns:
            What `lookup` would return, or None if only the node can tell.

        Raises:
            InvalidError: An argument is invalid.
        """
        packed = _pack_from(hashes, first_block)
        request: Fields = {"namespace_id": ns.id, "block_hashes": packed, "first_block": first_block}
        if counted:
            request["prompt"] = _describe_prompt(hashes, first_block, prompt)
        if not packed:
            self._report_found_prompt(request, prompt)
            return Prefix(0, 0, ())

        if parts:
            request["parts"] = encode_parts(parts)
        preceding = _pack_preceding(hashes, first_block)
        return self._lookup_in_index(
            ns, request, preceding, parts, report=counted, prefix_only=not all_tiers, is_chain=True
        )

    def touch(self, ns: Namespace, hashes: Hashes, *, first_block: int = 0, exclusive: bool = False) -> None:
        """Tell the eviction policy that the engine has blocks in its own cache. Never blocks.

        The report is dropped if the client is remote, disconnected or backed up. Without exclusive, it
        counts as a use, as a write of stored blocks does. It then goes out with the next batch, or before
        this client's next write.

        Args:
            ns: A registered namespace.
            hashes: Block hashes from the start of the chain.
            first_block: Leave out the blocks before this one.
            exclusive: The engine will write the blocks again before it evicts them, so a full node may
                evict them from RAM first. The mark goes out at once, and takes effect before this
                client's later reads and writes. It ends with a block's next use, such as a plain touch,
                and with the connection. Only rank 0 should send it, after all ranks have the blocks.

        Raises:
            InvalidError: An argument is invalid.
        """
        packed = _pack_from(hashes, first_block)
        conn = self._reconnector.conn
        if not packed or conn is None or conn.streamed or not self.attached:
            return

        request = {"namespace_id": ns.id, "block_hashes": packed, "first_block": first_block}
        report = {"request": request, "engine_hit": True, "exclusive": exclusive}
        conn.reports.add_touch(report, count_blocks(packed), is_mark=exclusive)

    def _report_found_prompt(self, request: Fields, prompt: Prompt | None) -> None:
        """Let a trace see a counted lookup without blocks, if earlier lookups have found them all."""
        conn = self._reconnector.conn
        was_looked_up = prompt is not None and prompt.engine_blocks < request["first_block"]
        if was_looked_up and request.get("prompt") and conn is not None and not conn.streamed:
            conn.reports.add({"request": request}, request["first_block"])

    def _await_touches(self, conn: Connection, call_timeout: float | None) -> float | None:
        """Let the node serve this client's touches before a unary call, and return what is left of call_timeout."""
        limit = (call_timeout or self.timeouts.call) / 2
        began = time.monotonic()
        conn.reports.await_touches(limit)
        waited = min(time.monotonic() - began, limit)
        return None if call_timeout is None else call_timeout - waited

    def _lookup_in_index(
        self,
        ns: Namespace,
        request: Fields,
        preceding: bytes,
        parts: int,
        report: bool,
        prefix_only: bool,
        is_chain: bool,
    ) -> Prefix | None:
        """Answer a LookupRequest from the presence table if possible, and then report it if asked to."""
        conn = self._reconnector.conn
        table = conn.extents.presence if conn is not None and conn.extents is not None else None
        if conn is None or table is None or not self.attached:
            return None

        query = self._queries.get((ns.id, parts))
        if query is None:
            if ns.id not in self._namespaces or parts & ~ns.layout.all_parts:
                return None  # the node decides whether that is an error
            query = self._queries[ns.id, parts] = Query(ns, parts or ns.layout.all_parts)

        found = table.lookup(query, request["block_hashes"], request["first_block"], preceding, prefix_only, is_chain)
        if found is None:
            return None

        usable, tiers = found
        if report:
            blocks = len(tiers) + (request["first_block"] if request.get("prompt") else 0)
            conn.reports.add({"request": request, "usable_blocks": usable, "tiers": tiers}, blocks)
        return Prefix(usable, usable * ns.layout.block_tokens, decode_tiers(tiers))

    def lookup(
        self,
        ns: Namespace,
        hashes: Hashes,
        parts: int = 0,
        call_timeout: float | None = None,
        *,
        first_block: int = 0,
        mode: Mode = Mode.PREFIX,
        counted: bool = True,
        ask_node: bool = False,
        prompt: Prompt | None = None,
    ) -> Prefix:
        """Report which blocks are cached, without loading or pinning them.

        A local client needs no RPC while the node's presence index is complete, unless a peer may have
        a block that the node lacks.

        Args:
            ns: A registered namespace.
            hashes: Block hashes from the start of the chain or, with Mode.SET, in any order.
            parts: Required parts, or 0 for all.
            call_timeout: Overrides the client's RPC timeout.
            first_block: The caller has the blocks before this one, so they need not be stored.
            mode: How the caller will fetch, which decides what the node counts as a miss.
            counted: Count the misses in the node's hit rate. Pass False if the lookup is not for an
                inference request, or if another rank makes the same lookup.
            ask_node: Make an RPC even if the presence index has an answer.
            prompt: Describes the request for `kvtier trace record`, which has a line for each counted lookup of
                a prefix. By default, the engine has the blocks before first_block in its own cache.

        Returns:
            The usable prefix length and the tier of each block, both from first_block on.

        Raises:
            UnknownNamespaceError: ns is not registered on the node.
        """
        packed = _pack_from(hashes, first_block)
        blocks = count_blocks(packed)
        request: Fields = {
            "namespace_id": ns.id,
            "block_hashes": packed,
            "first_block": first_block,
            "parts": encode_parts(parts) if parts else None,
            "mode": enum_value(mode),
            "uncounted": not counted,
        }
        if counted and mode is Mode.PREFIX:
            request["prompt"] = _describe_prompt(hashes, first_block, prompt)
        if not blocks:
            self._report_found_prompt(request, prompt)
            return Prefix(0, 0, ())

        if not ask_node:
            report = counted or mode is not Mode.SET  # the node records nothing for a mere existence check
            found = self._lookup_in_index(ns, request, b"", parts, report, prefix_only=False, is_chain=False)
            if found is not None:
                return found

        conn = self._connection()
        response: pb.LookupResponse = conn.unary(
            conn.pages.Lookup, pb.LookupRequest(**request), "lookup", call_timeout or self.timeouts.call
        )
        if len(response.tiers) != blocks or response.usable_blocks > blocks:
            raise InvalidError(f"lookup: {len(response.tiers)} tiers for {blocks} blocks")
        return Prefix(response.usable_blocks, response.usable_tokens, decode_tiers(response.tiers))

    def admit_load(
        self, ns: Namespace, hashes: Hashes, load: LoadKey, *, first_block: int = 0, parts: int = 0, max_wait: float = 0
    ) -> Admission:
        """Ask whether a hit on disks, peers or the object store is worth waiting for.

        The node reads at most a short sample of it, to measure the source.
        Later forecasts count the admitted blocks, so the caller must call `end_load` whatever the result.
        For a streamed client, every hit is admitted.

        Args:
            ns: A registered namespace.
            hashes: The hit's block hashes.
            load: The key to pass to the hit's fetches and prefetches. Several calls with one key add up.
            first_block: Chain position of hashes[0].
            parts: The parts that all ranks together will read, or 0 for all.
            max_wait: The wait beyond which the engine prefers to compute the hit, or 0 for no limit.

        Returns:
            The node's decision.

        Raises:
            InvalidError: An argument is invalid.
            UnknownNamespaceError: ns is not registered on the node.
        """
        conn = self._connection()
        blocks = count_blocks(hashes)
        if not blocks or conn.streamed:
            return Admission(False, blocks, 0)

        request = pb.AdmitLoadRequest(
            attachment=conn.attachment,
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes),
            parts=encode_parts(parts),
            first_block=first_block,
            load=load.to_proto(),
            max_wait=to_duration(max_wait),
        )
        response: pb.AdmitLoadResponse = conn.unary(conn.pages.AdmitLoad, request, "admit load", self.timeouts.call)
        if response.admitted_blocks > blocks:
            raise InvalidError(f"admit load: the node admitted {response.admitted_blocks} of {blocks} blocks")
        return Admission(response.declined, response.admitted_blocks, from_duration(response.forecast))

    def end_load(self, load: LoadKey) -> None:
        """End a load that has finished or is no longer wanted. Idempotent.

        It does not wait for the node, and a hung node receives it when it recovers.

        Args:
            load: Its key, which must not be used again. Its fetches and prefetches on this node stop
                waiting, also those of other clients.
        """
        conn = self._reconnector.conn
        if conn is not None and not conn.streamed:
            conn.end_load(load.id)

    def fetch(
        self,
        ns: Namespace,
        hashes: Hashes,
        *,
        first_block: int = 0,
        parts: int = 0,
        mode: Mode = Mode.PREFIX,
        target_tier: Tier = Tier.NONE,
        timeout: float = 0.0,
        ttl: float = 0.0,
        chunked: bool = False,
        counted: bool = True,
        transfer: bool = False,
        call_timeout: float | None = None,
        load: LoadKey | None = None,
    ) -> Lease:
        """Load cached pages and lease them for reading.

        A fetch returns what has arrived by its timeout, and the other blocks miss with `Reason.TIMEOUT`. To find out
        beforehand whether a hit is worth waiting for, call `admit_load`.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.
            first_block: Chain position of hashes[0]. If it is not 0, call `lookup` with the whole chain
                first. Otherwise a few blocks from the middle of a chain may miss in an object store.
            parts: Required parts, or 0 for all.
            mode: Fetch the longest usable prefix, or each block independently.
            target_tier: RAM (the default), or HBM for a client created with device_pool.
            timeout: Time allowed for loading from disk or peers; 0 returns only resident pages. On
                a remote client it also covers the transfer, and 0 means as long as data keeps
                arriving.
            ttl: Lease duration between renewals, or 0 for the node's default.
            chunked: The caller will release the lease and then fetch the rest, so the prefix may be
                larger than the node's RAM. The node may return a part of it, and reports misses only
                if it can return nothing within a timeout above 0. A remote client ignores this.
            counted: Count the blocks in the node's hit rate. Pass False if the call repeats another
                one for the same prompt.
            transfer: A prefill engine has handed the prompt over, so count the blocks as transferred, not as hits.
            call_timeout: Limit on the whole call.
            load: Read the pages in this load's turn; see `admit_load`. Even a set then ends at the first block whose
                disk or peer fails. A remote client ignores this.

        Returns:
            The lease. Blocks that could not be served are listed in `Lease.misses`.

        Raises:
            InvalidError: An argument is invalid, or HBM is unavailable to this client.
            UnknownNamespaceError: ns is not registered on the node.
        """
        conn = self._connection()
        if not hashes:  # a prompt that is shorter than one block
            return Lease(parts=parts)
        if conn.streamed:
            if target_tier is Tier.HBM:
                raise InvalidError(_REMOTE_POOL_ERROR)
            return _stream.fetch(
                self.read_budget,
                conn,
                ns,
                unpack_hashes(pack_hashes(hashes)),
                first_block,
                parts,
                mode,
                timeout,
                call_timeout,
                counted,
                transfer,
            )

        if target_tier is Tier.HBM and conn.extents is not None:
            conn.extents.require_pool()
        rpc_timeout, timeout = self._split_timeout(timeout, call_timeout, minimum=0)
        request = pb.FetchRequest(
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes),
            parts=encode_parts(parts),
            mode=enum_value(mode),
            wanted_tier=enum_value(target_tier),
            timeout=to_duration(timeout),
            lease_ttl=to_duration(ttl),
            chunked=chunked,
            uncounted=not counted,
            transfer=transfer,
            first_block=first_block,
            load=load.to_proto() if load else None,
        )
        if conn.reports.has_unserved_marks:
            conn.reports.send_all()  # a mark must not follow the use that ends it
        if counted:
            conn.reports.send()  # a miss counts only once if the node sees its lookup first
        deadline = time.monotonic() + rpc_timeout
        waiter = Waiter()
        try:
            response = conn.call(pb.AttachRequest(fetch=request), rpc_timeout, waiter)
            if not response.HasField("fetch"):
                raise InvalidError("fetch: unexpected response type")

            grant = response.fetch
            return self._build_lease(
                conn, ns, grant, decode_parts(grant.parts) or parts, count_blocks(hashes), deadline
            )
        except BaseException:
            if waiter.message is not None:
                conn.abandon(waiter.message.fetch.lease_id)
            raise

    def _build_lease(
        self,
        conn: Connection,
        ns: Namespace,
        grant: pb.FetchResponse,
        parts: int,
        max_rows: int,
        deadline: float,
    ) -> Lease:
        """Validate the node's grant, resolve its slots and register the lease for renewal."""
        misses = decode_misses(grant.misses)
        if not grant.lease_id:
            return Lease(parts=parts, misses=misses)

        columns = part_numbers(parts or ns.layout.all_parts)
        slots = _decode_rows(grant.slots, len(columns))
        rows = slots.size // len(columns) + grant.remaining_rows
        if rows > max_rows or grant.usable_blocks > rows or (grant.tiers and len(grant.tiers) != rows):
            raise InvalidError(
                f"malformed grant: {grant.usable_blocks} usable blocks, {rows} rows, {len(grant.tiers)} tiers "
                f"for {max_rows} blocks"
            )

        if grant.remaining_rows:
            slots = _read_remaining_slots(conn, grant.lease_id, slots, rows, len(columns), deadline)

        check_lengths(slots, columns, ns)
        assert conn.extents is not None
        maps = conn.extents.resolve(slots, staging=False)
        ttl = from_duration(grant.lease_ttl) or conn.ttl
        state = LeaseState(conn, grant.lease_id, maps, slots, ttl)
        conn.register_lease(state, on_device=state.pool is not None)
        return Lease(
            parts=parts or ns.layout.all_parts,
            usable_blocks=grant.usable_blocks,
            usable_tokens=grant.usable_tokens,
            rows=rows,
            tiers=decode_tiers(grant.tiers),
            misses=misses,
            state=state,
        )

    def renew(self, leases: Sequence[Lease] = (), ttl: float = 0.0) -> None:
        """Extend leases. With no leases, this is a cheap round trip to the node.

        Args:
            leases: Leases to extend.
            ttl: New duration from now, or 0 for the node's default.

        Raises:
            ClosedError: A lease is no longer held.
            InvalidError: The client is remote.
        """
        conn = self._local_connection("renew")
        for lease in leases:
            if lease.ended is not None:
                raise copy_error(lease.ended)

        renew = pb.RenewRequest(lease_ids=[lease.id for lease in leases], lease_ttl=to_duration(ttl))
        unknown = conn.call(pb.AttachRequest(renew=renew), self.timeouts.call).renew.unknown
        if unknown:
            raise ClosedError(f"renew: leases {list(unknown)} are not held any more")

    # Writing.

    def latest_purge(self, timeout: float | None = None) -> int:
        """Return the generation of the node's latest purge, or 0.

        An engine reads it when a request begins, and passes it as began_after to that request's writes.
        A local client makes no call, and returns the last value that it knows while it is disconnected.

        Args:
            timeout: Limit on a remote client's call.

        Raises:
            UnavailableError: A remote client cannot reach its node.
        """
        if not self.streamed:
            last = self._reconnector.conn
            return last.latest_purge if last is not None else 0

        conn = self._connection()
        response: pb.PingResponse = conn.unary(conn.pages.Ping, pb.PingRequest(), "ping", timeout or self.timeouts.call)
        return response.latest_purge

    @shielded
    def reserve(
        self,
        ns: Namespace,
        hashes: Hashes,
        *,
        first_block: int = 0,
        parent: bytes = b"",
        parts: int = 0,
        ttl: float = 0.0,
        timeout: float = 0.0,
        durable: bool = False,
        call_timeout: float | None = None,
        began_after: int | None = None,
        handover: bool = False,
        local: bool = False,
        after: PendingCommit | None = None,
    ) -> Reservation:
        """Reserve staging memory for as many leading blocks as fit.

        Args:
            ns: A registered namespace.
            hashes: Hashes of the blocks to write.
            first_block: Chain position of hashes[0].
            parent: Hash of the block before hashes[0], so that the prompt is evicted from its end.
            parts: Parts to write, or 0 for those of this client's ranks.
            ttl: Time allowed until the commit, or 0 for the default of 60 seconds.
            timeout: Time that the node may spend freeing space, or 0 for the default of 1 second.
            durable: The commit will be durable. A stored block is then reported as EXISTS only if
                it reaches the disk within timeout, and as NOT_DURABLE otherwise.
            call_timeout: Limit on the whole call.
            began_after: `latest_purge` from when the work that produced these blocks began. If ns has
                been purged since, the blocks are not stored and get PURGED. Defaults to now.
            handover: Another engine is about to read the blocks. They are evicted after the tenant's
                others for a minute.
            local: Store the blocks on this node even if a peer has them. Otherwise those get EXISTS. Set it
                if the priority of the commit must apply to them. durable and handover imply it.
            after: Rows that a local client commits first, in the same call. Their staging memory is then
                free for these blocks. The rules and errors of `Reservation.commit` apply.

        Returns:
            The reservation. Its `outcomes` explain the blocks that were not reserved.

        Raises:
            InvalidError: An argument is invalid.
            UnknownNamespaceError: ns is not registered on the node.
        """
        conn = after.reservation.conn if after else self._connection()
        if conn.streamed:
            if after:
                raise InvalidError("reserve: only a local client can commit in the same call")
            parts = parts or ns.layout.parts_of_ranks(self.ranks)
            return _stream.reserve(
                self.write_budget,
                conn,
                ns,
                unpack_hashes(pack_hashes(hashes)),
                first_block,
                parent,
                parts,
                durable,
                self.latest_purge(call_timeout) if began_after is None else began_after,
                handover,
                local,
                lambda: self.lookup(ns, hashes, parts, call_timeout, mode=Mode.SET, counted=False),
            )

        # Otherwise this write could evict blocks that have been touched, or a mark could follow it and undo it.
        if conn.reports.has_unserved_touches:
            call_timeout = self._await_touches(conn, call_timeout)

        rpc_timeout, timeout = self._split_timeout(timeout or _DEFAULT_RESERVE_TIMEOUT, call_timeout, _RESPONSE_MARGIN)
        request = pb.ReserveRequest(
            attachment=conn.attachment,
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes),
            first_block=first_block,
            parent_hash=parent,
            parts=encode_parts(parts),
            ttl=to_duration(ttl),
            timeout=to_duration(timeout),
            reservation=os.urandom(16),
            durable=durable,
            began_after=began_after,
            handover=handover,
            local=local,
        )

        with conn.lock:
            conn.reserves_in_flight += 1
        try:
            response = after.send(request, rpc_timeout) if after else None
            if response is None:
                response = conn.unary(conn.pages.Reserve, request, "reserve", rpc_timeout)
            return reservation_from_response(conn, ns, count_blocks(hashes), response)
        except BaseException:
            # The client chose the ID, so it can abort even if the response never arrived.
            conn.abandon_reservation(request.reservation)
            raise
        finally:
            with conn.lock:
                conn.reserves_in_flight -= 1

    def write(
        self,
        ns: Namespace,
        hashes: Sequence[bytes],
        fill: Callable[[int, int, ByteArray], Any],
        *,
        first_block: int = 0,
        parent: bytes = b"",
        parts: int = 0,
        durable: bool = False,
        retention: Retention | None = None,
        timeout: float | None = None,
        raise_on_failure: bool = False,
        began_after: int | None = None,
        local: bool = False,
    ) -> list[WriteOutcome]:
        """Reserve, fill and commit blocks, in batches that fit the staging area.

        Args:
            ns: A registered namespace.
            hashes: Hashes of the blocks to write.
            fill: Called as fill(index in hashes, part, page) for each page that the node lacks. It
                must fill the whole page, or return an array or tensor of the same size.
            first_block: Chain position of hashes[0].
            parent: Hash of the block before hashes[0], so that the prompt is evicted from its end.
            parts: Parts to write, or 0 for those of this client's ranks.
            durable: Wait until the blocks are on disk.
            retention: Eviction hint for the blocks.
            timeout: Limit on the whole write.
            raise_on_failure: Raise an error if any block is not stored.
                It first waits for blocks that another writer has reserved, for timeout or call_timeout.
            began_after: `latest_purge` from when the work that produced these blocks began. If ns has
                been purged since, the blocks are not stored and get PURGED. Defaults to now.
            local: Store the blocks on this node even if a peer has them. durable and a priority imply it.

        Returns:
            One outcome per block. Blocks after a NO_SPACE or OVER_QUOTA are NOT_REACHED.

        Raises:
            NoSpaceError: In any of these cases:
                - One block is larger than the staging area.
                - No timeout was given, and other reservations held all staging space for 5 seconds.
                - The node is full and raise_on_failure is set.
            OverQuotaError: The tenant's quota is exhausted and raise_on_failure is set.
        """
        return Writer(
            functools.partial(self.reserve, local=local or (retention is not None and retention.priority != 0)),
            self.timeouts.call,
            ns,
            hashes,
            fill,
            first_block=first_block,
            parent=parent,
            parts=parts,
            durable=durable,
            retention=retention,
            timeout=timeout,
            raise_on_failure=raise_on_failure,
            began_after=began_after,
        ).run()

    # Prefetch and retention.

    @shielded
    def prefetch(
        self,
        ns: Namespace,
        hashes: Hashes,
        *,
        first_block: int = 0,
        parts: int = 0,
        tier: Tier = Tier.NONE,
        priority: int = 0,
        timeout: float = 0.0,
        load: LoadKey | None = None,
    ) -> Ticket:
        """Start loading pages in the background.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.
            first_block: Chain position of hashes[0].
            parts: Parts to load, or 0 for all.
            tier: RAM (the default) or HBM. With HBM, pages are loaded to this client's device. If the
                client has no device, each part is loaded to the devices of the ranks that read it.
            priority: From 0 (lowest) to 100.
            timeout: Time after which the prefetch is abandoned, or 0 for the default of 30 seconds.
            load: Read the pages in this load's turn, whatever the priority; see `admit_load`.

        Returns:
            A ticket that reports progress.

        Raises:
            InvalidError: An argument is invalid, or the client is remote.
        """
        conn = self._local_connection("prefetch")
        if not 0 <= priority <= 100:
            raise InvalidError(f"prefetch: priority {priority}, want 0 to 100")
        if not hashes:
            ticket = Ticket(conn, ticket=0, blocks=0, admitted=0, refused=0)
            ticket.finish(Reason.NONE)
            return ticket

        request = pb.PrefetchRequest(
            attachment=conn.attachment,
            namespace_id=ns.id,
            block_hashes=pack_hashes(hashes),
            first_block=first_block,
            parts=encode_parts(parts),
            tier=enum_value(tier),
            priority=priority,
            load=load.to_proto() if load else None,
            timeout=to_duration(timeout),
        )

        # A scheduler may touch and prefetch in every step, so only a mark is worth the round trip.
        if conn.reports.has_unserved_marks:
            self._await_touches(conn, None)

        # Progress can arrive before the response. The connection buffers it while this count is nonzero.
        with conn.lock:
            conn.prefetches_in_flight += 1
        try:
            response: pb.PrefetchResponse = conn.unary(conn.pages.Prefetch, request, "prefetch", self.timeouts.call)
            ticket = Ticket(
                conn, response.ticket, count_blocks(hashes), response.admitted_blocks, response.refused_blocks
            )
            if response.admitted_blocks:
                conn.register_ticket(ticket)
            else:
                ticket.finish(Reason.NONE)
            return ticket
        finally:
            conn.end_prefetch_call()

    def retain(
        self, ns: Namespace, hashes: Sequence[bytes], retention: Retention, *, mode: RetainMode = RetainMode.REPLACE
    ) -> list[ItemOutcome]:
        """Set the eviction hint of stored blocks.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.
            retention: The new hint.
            mode: How to treat the hint that a block already has.

        Returns:
            One outcome per block.
        """
        conn = self._connection()
        request = pb.RetainRequest(namespace_id=ns.id, retention=retention.to_proto(), mode=enum_value(mode))
        return self._call_per_block(conn, conn.pages.Retain, request, "retain", hashes)

    def demote(self, ns: Namespace, hashes: Sequence[bytes], from_tier: Tier = Tier.NONE) -> list[ItemOutcome]:
        """Evict blocks from a tier once a slower tier has them.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.
            from_tier: The tier to evict from. Defaults to RAM.

        Returns:
            One outcome per block.
        """
        conn = self._connection()
        request = pb.DemoteRequest(namespace_id=ns.id)
        setattr(request, "from", int(from_tier))  # the field name is a Python keyword
        return self._call_per_block(conn, conn.pages.Demote, request, "demote", hashes)

    def drop(self, ns: Namespace, hashes: Sequence[bytes]) -> list[ItemOutcome]:
        """Remove blocks from every tier. Leased blocks are DEFERRED until they are released.

        Args:
            ns: A registered namespace.
            hashes: Block hashes.

        Returns:
            One outcome per block.
        """
        conn = self._connection()
        request = pb.DropRequest(namespace_id=ns.id)
        return self._call_per_block(conn, conn.pages.Drop, request, "drop", hashes)

    def _call_per_block(
        self, conn: Connection, method: Any, request: Any, operation: str, hashes: Sequence[bytes]
    ) -> list[ItemOutcome]:
        """Call an RPC that returns one outcome per block."""
        if not hashes:
            return []

        request.block_hashes = pack_hashes(hashes)
        outcomes = conn.unary(method, request, operation, self.timeouts.call).outcomes
        if len(outcomes) != len(hashes):
            raise InvalidError(f"{operation}: got {len(outcomes)} outcomes for {len(hashes)} blocks")
        return decode_item_outcomes(outcomes)


def _describe_prompt(hashes: Hashes, first_block: int, prompt: Prompt | None) -> Fields | None:
    """Return the field `prompt` of a counted lookup, or None if it would say nothing or make the call too large."""
    if (not first_block and prompt is None) or count_blocks(hashes) > MAX_CALL_BLOCKS:
        return None
    prompt = prompt or Prompt(first_block)
    first_byte = first_block * BLOCK_HASH_BYTES
    preceding = hashes[:first_byte] if isinstance(hashes, bytes) else b"".join(hashes[:first_block])
    return {
        "preceding_hashes": preceding,
        "engine_blocks": prompt.engine_blocks,
        "resume_data": prompt.resume_data,
        "transfer": prompt.transfer,
    }


def _pack_preceding(hashes: Hashes, first_block: int) -> bytes:
    """Pack the hashes before first_block that can share a run with it. Remote blocks are listed by run."""
    start = max(first_block - RUN_BLOCKS + 1, 0)
    if isinstance(hashes, bytes):
        return hashes[start * BLOCK_HASH_BYTES : first_block * BLOCK_HASH_BYTES]
    return pack_hashes(hashes[start:first_block]) if start < first_block else b""


def _pack_from(hashes: Hashes, first_block: int) -> bytes:
    """Pack the hashes of a chain from first_block on. The result may be empty."""
    if first_block < 0:
        raise InvalidError(f"first_block is {first_block}, want at least 0")
    if first_block:
        hashes = hashes[first_block * BLOCK_HASH_BYTES :] if isinstance(hashes, bytes) else hashes[first_block:]
    return pack_hashes(hashes) if hashes else b""


def _decode_rows(encoded: bytes, columns: int) -> SlotTable:
    """Decode one or more whole rows of a slot table."""
    if not encoded or len(encoded) % (columns * SLOT.itemsize):
        raise InvalidError(f"malformed slot table: {len(encoded)} bytes for {columns} parts")
    return np.frombuffer(encoded, SLOT)


def _read_remaining_slots(
    conn: Connection, lease_id: int, head: SlotTable, rows: int, columns: int, deadline: float
) -> SlotTable:
    """Complete a slot table that did not fit in its grant."""
    slots = np.empty(rows * columns, SLOT)
    slots[: head.size] = head
    filled = head.size
    while filled < slots.size:
        request = pb.ListSlotsRequest(attachment=conn.attachment, lease_id=lease_id, first_row=filled // columns)
        response = conn.unary(conn.pages.ListSlots, request, "list slots", max(deadline - time.monotonic(), 0))
        next_slots = _decode_rows(response.slots, columns)[: slots.size - filled]
        slots[filled : filled + next_slots.size] = next_slots
        filled += next_slots.size
    return slots


@atexit.register
def _close_all() -> None:
    """Close all clients, so that no thread is inside gRPC during interpreter shutdown."""
    for client in list(_open_clients):
        client.close()
