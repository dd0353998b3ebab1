"""The fd socket, over which the node and the client exchange shared-memory file descriptors."""

from __future__ import annotations

import array
import contextlib
import fcntl
import os
import socket
import stat
import struct
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass

from kvtier._util import fork
from kvtier.errors import DeniedError, InvalidError, UnavailableError, VersionError
from kvtier.types import UNIT_BYTES

# Kinds of extent (shared-memory file).
KIND_RAM = 1
KIND_STAGING = 2
KIND_POOL = 3  # an extent of the device pool
KIND_POOL_TABLE = 4  # generation table, sent before the pool extent with the same ID
KIND_FENCES = 5  # a page of counters that the client raises
_KIND_FILE = 6  # client memory that the node reads directly
KIND_PRESENCE = 7  # the tenant's presence table, which replaces any earlier one
KIND_WRITABLE = 8  # a writable descriptor of the RAM extent with the same ID, sent on request
MAX_EXTENTS = 64  # per frame

_F_GET_SEALS = 1034  # missing from the fcntl module in conda builds
SIZE_SEALS = 1 | 2 | 4  # F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW
EXTENT_SEALS = SIZE_SEALS | 16  # F_SEAL_FUTURE_WRITE

_MAGIC = b"KVTH"
_VERSION = 1

# Frame types.
_HELLO = 1
_EXTENTS = 2
_ACK = 3
_DONE = 4
_UNMAP = 5
_UNMAPPED = 6
_WANT_WRITABLE = 7

_HEADER = struct.Struct("<4sHHI")  # magic, version, frame type, payload length
_ENTRY = struct.Struct("<IIQ")  # extent ID, kind, size in bytes
_MAX_FRAME = _HEADER.size + 8 + MAX_EXTENTS * _ENTRY.size
_MAX_EXTENT_BYTES = 1 << 46


@dataclass
class Extent:
    """A shared-memory file received from the node. The receiver closes fd."""

    id: int
    kind: int
    bytes: int
    fd: int

    def check(self, seals: int) -> int:
        """Return the file's seals. Raises VersionError unless it has the announced size and the given seals."""
        status = os.fstat(self.fd)
        if status.st_size != self.bytes or not stat.S_ISREG(status.st_mode):
            raise VersionError(f"extent {self.id} has {status.st_size} bytes, the node announced {self.bytes}")
        try:
            actual_seals = fcntl.fcntl(self.fd, _F_GET_SEALS)
        except OSError:
            actual_seals = 0
        if actual_seals & seals != seals:
            raise VersionError(
                f"extent {self.id} has seals {actual_seals:#x}, want {seals:#x}: it could be modified or truncated"
            )
        return actual_seals


def frame(kind: int, payload: bytes) -> bytes:
    """Encode a frame of the given type."""
    return _HEADER.pack(_MAGIC, _VERSION, kind, len(payload)) + payload


def decode_extents(packet: bytes) -> tuple[int, list[tuple[int, int, int]]]:
    """Decode an extents frame into its sequence number and (id, kind, bytes) entries."""
    if len(packet) < _HEADER.size + 8 or packet[:4] != _MAGIC:
        raise InvalidError(f"malformed fd socket packet of {len(packet)} bytes")
    _, version, kind, length = _HEADER.unpack_from(packet)
    if version != _VERSION:
        raise VersionError(f"fd socket frame has version {version}, want {_VERSION}")

    sequence, count = struct.unpack_from("<II", packet, _HEADER.size)
    if kind != _EXTENTS or length != len(packet) - _HEADER.size or not 0 < count <= MAX_EXTENTS:
        raise InvalidError(f"unexpected fd socket frame: kind {kind}, {length} bytes")
    if length != 8 + count * _ENTRY.size:
        raise InvalidError(f"malformed fd socket frame: {count} extents in {length} bytes")

    entries = list(_ENTRY.iter_unpack(packet[_HEADER.size + 8 :]))
    for extent, extent_kind, size in entries:
        if not KIND_RAM <= extent_kind <= KIND_WRITABLE or extent_kind == _KIND_FILE:
            raise VersionError(f"extent {extent} has unknown kind {extent_kind}")
        if extent == 0 or not 0 < size <= _MAX_EXTENT_BYTES or size % UNIT_BYTES:
            raise InvalidError(f"invalid extent {extent} of {size} bytes")
    return sequence, entries


_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_sockets_in_child() -> None:
    """Keep a forked child from holding its parent's attachment and leases after the parent has gone."""
    for inherited in list(_sockets):
        inherited.close()


os.register_at_fork(after_in_child=_close_sockets_in_child)


class FDConn:
    """The client's end of the fd socket.

    The node assumes that this process may read leased memory until the socket closes. Every mapping
    therefore holds a reference to this object, and only garbage collection closes it.
    """

    # Set if a device pool is mapped. The node then waits for a done frame or for the process to
    # exit.
    device = False

    def __init__(self, path: str, attachment: bytes, timeout: float) -> None:
        self._fork_count = fork.count()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        _sockets.add(self._socket)
        try:
            self._socket.settimeout(timeout)
            self._socket.connect(path)
            self._socket.send(frame(_HELLO, attachment))
        except PermissionError as e:
            self._socket.close()
            raise DeniedError(f"fd socket {path}: {e}: join the group that owns it") from e
        except OSError as e:
            self._socket.close()
            raise UnavailableError(f"fd socket {path}: {e}") from e

    def fileno(self) -> int:
        return self._socket.fileno()

    def send_memory(self, handle: int, size: int, fd: int) -> None:
        """Send a shared-memory file to the node. RegisterRegion refers to it by handle."""
        # The payload starts with a sequence number (0) and the number of entries (1).
        packet = frame(_EXTENTS, struct.pack("<II", 0, 1) + _ENTRY.pack(handle, _KIND_FILE, size))
        try:
            socket.send_fds(self._socket, [packet], [fd])
        except OSError as e:
            raise UnavailableError(f"fd socket: {e}") from e

    def send_unmapped(self, extent: int) -> None:
        """Confirm that a recalled extent is unmapped. If that fails, it stays charged to the tenant."""
        with contextlib.suppress(OSError):
            self._socket.send(frame(_UNMAPPED, struct.pack("<I", extent)))

    def send_want_writable(self, extent: int) -> None:
        """Ask for a writable descriptor of a RAM extent. The node ignores that for a sealed one."""
        try:
            self._socket.send(frame(_WANT_WRITABLE, struct.pack("<I", extent)))
        except OSError as e:
            raise UnavailableError(f"fd socket: {e}") from e

    def receive(self) -> list[Extent] | int:
        """Wait for one frame.

        Returns:
            New extents, which have been acknowledged, or the ID of an extent that the node recalls.

        Raises:
            UnavailableError: The node closed the socket.
        """
        control_bytes = socket.CMSG_SPACE(MAX_EXTENTS * array.array("i").itemsize)
        packet, control, flags, _ = self._socket.recvmsg(_MAX_FRAME + 1, control_bytes, socket.MSG_CMSG_CLOEXEC)
        descriptors = _parse_fds(control)
        try:
            if not packet:
                raise UnavailableError("the node closed the fd socket")
            if flags & (socket.MSG_CTRUNC | socket.MSG_TRUNC):
                raise InvalidError("fd socket message was truncated: raise the open file limit (ulimit -n)")

            # An unmap frame carries only the 4-byte ID of the recalled extent.
            if packet == frame(_UNMAP, packet[-4:]) and not descriptors:
                return int.from_bytes(packet[-4:], "little")

            sequence, entries = decode_extents(packet)
            if len(descriptors) != len(entries):
                raise InvalidError(f"{len(entries)} extents came with {len(descriptors)} descriptors")
            self._socket.send(frame(_ACK, struct.pack("<II", sequence, len(descriptors))))
        except BaseException:
            for fd in descriptors:
                os.close(fd)
            raise
        return [Extent(*entry, fd) for entry, fd in zip(entries, descriptors, strict=True)]

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_exiting():  # this module's globals may be gone, and the node notices the exit
            return
        with contextlib.suppress(OSError, AttributeError):
            if self.device and self._fork_count == fork.count():
                self._socket.setblocking(False)
                self._socket.send(frame(_DONE, b""))  # if lost, the node waits for this process to exit
        with contextlib.suppress(OSError, AttributeError):
            self._socket.close()


def _parse_fds(control: list[tuple[int, int, bytes]]) -> list[int]:
    """Return the descriptors in a message's ancillary data."""
    fds = array.array("i")
    for level, kind, data in control:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(data[: len(data) - len(data) % fds.itemsize])
    return fds.tolist()
