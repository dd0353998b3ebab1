"""Python client for kvtier, a tiered KV cache for LLM inference.

Example:

    with kvtier.Client() as client:              # connects to the local `kvtier serve`
        ns = client.register(layout)
        client.write(ns, hashes, fill)           # reserve, fill, commit, in rounds
        with client.fetch(ns, hashes) as lease:  # zero copy
            page = lease.page(0)                 # a numpy array over the node's memory
"""

import logging

from kvtier import _bundle  # noqa: F401  # first, because it provides what the others import
from kvtier._memory.pool import Pool
from kvtier._transport.target import default_socket
from kvtier.client import Client
from kvtier.errors import (
    BadLayoutError,
    ClosedError,
    CorruptError,
    DeniedError,
    ExpiredError,
    ForkedError,
    FrozenError,
    IdentityMismatchError,
    IncompatibleError,
    InvalidError,
    KvtierError,
    LostError,
    MovedError,
    NoSpaceError,
    NotFoundError,
    OverQuotaError,
    RefusedError,
    StorageError,
    UnavailableError,
    UnknownAttachmentError,
    UnknownNamespaceError,
    VersionError,
    ViewsInUseError,
)
from kvtier.lease import Lease
from kvtier.prefetch import Ticket
from kvtier.reservation import PendingCommit, Reservation
from kvtier.session import (
    MigrationProgress,
    Session,
    SessionInfo,
    append_session,
    close_session,
    migrate,
    session_info,
)
from kvtier.types import (
    Admission,
    EngineInstance,
    ItemOutcome,
    Layout,
    LoadKey,
    MissRange,
    Mode,
    Namespace,
    Part,
    Prefix,
    Reason,
    RetainMode,
    Retention,
    Tier,
    WriteOutcome,
)

logging.getLogger("kvtier").addHandler(logging.NullHandler())

__version__ = "0.6.0"

__all__ = [
    "Admission",
    "BadLayoutError",
    "Client",
    "ClosedError",
    "CorruptError",
    "DeniedError",
    "EngineInstance",
    "ExpiredError",
    "ForkedError",
    "FrozenError",
    "IdentityMismatchError",
    "IncompatibleError",
    "InvalidError",
    "ItemOutcome",
    "KvtierError",
    "Layout",
    "Lease",
    "LoadKey",
    "LostError",
    "MigrationProgress",
    "MissRange",
    "Mode",
    "MovedError",
    "Namespace",
    "NoSpaceError",
    "NotFoundError",
    "OverQuotaError",
    "Part",
    "PendingCommit",
    "Pool",
    "Prefix",
    "Reason",
    "RefusedError",
    "Reservation",
    "RetainMode",
    "Retention",
    "Session",
    "SessionInfo",
    "StorageError",
    "Ticket",
    "Tier",
    "UnavailableError",
    "UnknownAttachmentError",
    "UnknownNamespaceError",
    "VersionError",
    "ViewsInUseError",
    "WriteOutcome",
    "append_session",
    "close_session",
    "default_socket",
    "migrate",
    "session_info",
]
