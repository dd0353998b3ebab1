"""Exceptions raised by kvtier. Messages end with a suggested fix where one exists.

A cache failure should never fail an inference request. Engine integrations catch `KvtierError` and
treat it as a miss.
"""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2

from kvtier.v1 import types_pb2


class KvtierError(Exception):
    """Base class of all kvtier exceptions."""

    advice = ""
    retry_after: float | None = None  # suggested delay before a retry, in seconds

    def __str__(self) -> str:
        text = super().__str__()
        return f"{text}: {self.advice}" if self.advice else text


class NotFoundError(KvtierError):
    """The block, session or node does not exist."""


class NoSpaceError(KvtierError):
    """The node could not free enough space before the timeout."""


class OverQuotaError(KvtierError):
    """The tenant's quota is used up."""

    advice = "release what the tenant no longer needs, or raise its quota in the node's configuration"


class CorruptError(KvtierError):
    """A page failed checksum verification."""

    advice = "the copy was dropped; recompute the block"


class IdentityMismatchError(CorruptError):
    """The stored bytes belong to another page."""


class ClosedError(KvtierError):
    """The object was closed."""

    advice = "create a new one"


class ExpiredError(KvtierError, TimeoutError):
    """A deadline passed."""


class UnknownNamespaceError(KvtierError):
    """The namespace is not registered on the node."""

    advice = "call Client.register first"


class InvalidError(KvtierError, ValueError):
    """An argument is invalid."""


class BadLayoutError(InvalidError):
    """The node rejected a field of the layout."""


class UnknownAttachmentError(KvtierError):
    """The attachment is not known to the node or has ended."""

    advice = "the client reconnects automatically; try again"


class DeniedError(KvtierError, PermissionError):
    """The caller is not authenticated or lacks permission."""


class IncompatibleError(KvtierError):
    """A protocol version, engine or layout is not supported."""


class VersionError(IncompatibleError):
    """The node and this package come from incompatible releases."""

    advice = "install the same release of the package and the node"


class UnavailableError(KvtierError, ConnectionError):
    """The node is unavailable. Treat this as a miss; the client reconnects in the background."""


class LostError(KvtierError):
    """A slot was reused during a read. Discard anything computed from the page."""

    advice = "treat the page as a miss and recompute"


class StorageError(KvtierError):
    """A storage device reported an I/O error."""

    advice = "check `kvtier status` and the node's log"


class FrozenError(KvtierError):
    """The session is frozen for the last step of a migration to another node."""

    advice = "retry the append; a migration freezes the session for tens of milliseconds"


class MovedError(KvtierError):
    """Another node owns the session; the message names it."""

    advice = "continue on that node, or open the session here with migrate_here=True"


class RefusedError(KvtierError):
    """Another node cannot take the namespace's blocks, or must not get them."""

    advice = "choose another node, or give all nodes the same settings"


class ViewsInUseError(KvtierError):
    """Arrays made from a lease still exist."""

    advice = "drop every array and tensor made from the lease first, or let garbage collection release it"


class ForkedError(KvtierError):
    """A forked child process used its parent's client."""

    advice = "create a new Client in each process after the fork, or use the spawn start method"


def copy_error(error: KvtierError) -> KvtierError:
    """Copy a stored error so that each caller raises it with its own traceback."""
    copy = type(error)(*error.args)
    copy.retry_after = error.retry_after
    copy.__cause__ = error.__cause__
    return copy


_BY_CODE: dict[int, type[KvtierError]] = {
    types_pb2.ERROR_CODE_NOT_FOUND: NotFoundError,
    types_pb2.ERROR_CODE_NO_SPACE: NoSpaceError,
    types_pb2.ERROR_CODE_OVER_QUOTA: OverQuotaError,
    types_pb2.ERROR_CODE_CORRUPT: CorruptError,
    types_pb2.ERROR_CODE_CLOSED: ClosedError,
    types_pb2.ERROR_CODE_EXPIRED: ExpiredError,
    types_pb2.ERROR_CODE_UNKNOWN_NAMESPACE: UnknownNamespaceError,
    types_pb2.ERROR_CODE_BAD_LAYOUT: BadLayoutError,
    types_pb2.ERROR_CODE_INVALID: InvalidError,
    types_pb2.ERROR_CODE_UNKNOWN_ATTACHMENT: UnknownAttachmentError,
    types_pb2.ERROR_CODE_DENIED: DeniedError,
    types_pb2.ERROR_CODE_INCOMPATIBLE: IncompatibleError,
    types_pb2.ERROR_CODE_UNAVAILABLE: UnavailableError,
    types_pb2.ERROR_CODE_LOST: LostError,
    types_pb2.ERROR_CODE_IDENTITY_MISMATCH: IdentityMismatchError,
    types_pb2.ERROR_CODE_IO: StorageError,
    types_pb2.ERROR_CODE_FROZEN: FrozenError,
    types_pb2.ERROR_CODE_MOVED: MovedError,
    types_pb2.ERROR_CODE_REFUSED: RefusedError,
}

# Fallback for statuses that carry no ErrorDetail, such as those generated by gRPC itself.
_BY_GRPC_STATUS: dict[grpc.StatusCode, type[KvtierError]] = {
    grpc.StatusCode.DEADLINE_EXCEEDED: ExpiredError,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidError,
    grpc.StatusCode.NOT_FOUND: NotFoundError,
    grpc.StatusCode.PERMISSION_DENIED: DeniedError,
    grpc.StatusCode.UNAUTHENTICATED: DeniedError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: NoSpaceError,
    grpc.StatusCode.UNIMPLEMENTED: VersionError,
    grpc.StatusCode.DATA_LOSS: CorruptError,
    grpc.StatusCode.ABORTED: LostError,
}

# These statuses do not prove that the node is alive: it may never have seen the call.
NO_RESPONSE_CODES = frozenset(
    {grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE}
)


def from_detail(detail: types_pb2.ErrorDetail, operation: str = "") -> KvtierError:
    """Convert an ErrorDetail to an exception. An unknown code becomes VersionError."""
    error_type = _BY_CODE.get(detail.code, VersionError)
    error = error_type(f"{operation}: {detail.message}" if operation else detail.message)
    if detail.HasField("retry_after"):
        error.retry_after = detail.retry_after.ToNanoseconds() / 1e9
    return error


def from_rpc(rpc: grpc.RpcError, operation: str) -> KvtierError:
    """Convert a failed gRPC call to an exception."""
    code = rpc.code()
    text = rpc.details()
    trailers: Any = rpc.trailing_metadata()
    for key, value in trailers or ():
        if key == "grpc-status-details-bin":
            detail = status_detail(value)
            if detail is not None:
                return from_detail(detail, operation)
    error_type = _BY_GRPC_STATUS.get(code, UnavailableError)
    return error_type(f"{operation}: {code.name}: {text}")


def status_detail(status: bytes) -> types_pb2.ErrorDetail | None:
    """Extract the ErrorDetail from a serialized google.rpc.Status, if it has a valid one."""
    detail = types_pb2.ErrorDetail()
    try:
        found = any(packed.Unpack(detail) for packed in status_pb2.Status.FromString(status).details)
    except (DecodeError, UnicodeDecodeError):
        return None  # the caller falls back to the status code
    return detail if found else None
