"""kvtier: the KV cache of LLM inference outside the engine.

with kvtier.Client() as client:              # the node of `kvtier serve`
    ns = client.register(layout)
    client.write(ns, names, fill)            # reserve, fill, commit, in rounds
    with client.fetch(ns, names) as lease:   # zero copy
        page = lease.page(0)                 # a numpy array over the node's memory
"""

import logging

from kvtier._pool import Pool
from kvtier._rpc import default_socket
from kvtier.reservation import Reservation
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
    StorageError,
    UnavailableError,
    UnknownAttachmentError,
    UnknownNamespaceError,
    VersionError,
    ViewsInUseError,
)
from kvtier.lease import Lease
from kvtier.session import (
    MoveProgress,
    Session,
    SessionEvent,
    SessionInfo,
    append_session,
    close_session,
    migrate,
    session_info,
    watch,
)
from kvtier.ticket import Ticket
from kvtier.words import (
    ItemOutcome,
    Layout,
    Mode,
    Namespace,
    Part,
    Prefix,
    Reason,
    Retention,
    MissRange,
    Tier,
    WriteOutcome,
)

logging.getLogger("kvtier").addHandler(logging.NullHandler())

__version__ = "0.1.0"

__all__ = [
    "Reservation",
    "BadLayoutError",
    "Client",
    "ClosedError",
    "CorruptError",
    "DeniedError",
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
    "LostError",
    "Mode",
    "MoveProgress",
    "MovedError",
    "Namespace",
    "NoSpaceError",
    "NotFoundError",
    "OverQuotaError",
    "Part",
    "Pool",
    "Prefix",
    "Reason",
    "Retention",
    "Session",
    "SessionEvent",
    "SessionInfo",
    "MissRange",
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
    "watch",
]
