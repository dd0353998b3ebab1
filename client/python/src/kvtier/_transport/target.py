"""Node addresses, credentials and gRPC channel options."""

from __future__ import annotations

import contextlib
import functools
import os
import socket as sockets
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from kvtier._util import fork
from kvtier.errors import DeniedError, InvalidError, UnavailableError
from kvtier.types import MAX_MESSAGE_BYTES, PREVIOUS_PROTOCOL_VERSION, PROTOCOL_VERSION

KEEPALIVE_SECONDS = 30
KEEPALIVE_TIMEOUT_SECONDS = 10

_SOCKET_NAME = "kvtier.sock"
_MAX_SOCKET_PATH = 106  # bytes that the node accepts
_HOW_TO_CHOOSE = "set KVTIER_SOCKET to the path in the node's --socket"

_OPTIONS = [
    ("grpc.keepalive_time_ms", KEEPALIVE_SECONDS * 1000),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_SECONDS * 1000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),  # a new channel must not inherit an old one's backoff
]


Metadata = tuple[tuple[str, str | bytes], ...] | None


@functools.cache
def _keep_grpc_initialized() -> None:
    """Open a channel that is never used or closed.

    gRPC shuts down in the background after its last channel has closed. A fork during that shutdown can hang
    the parent or the child.
    """
    # Without its fork handlers, gRPC works in a child only if it has shut down in the parent.
    has_fork_handlers = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() not in ("0", "f", "false", "n", "no")
    if has_fork_handlers:
        fork.keep_after_fork(grpc.insecure_channel("unix:/dev/null", _OPTIONS))


def default_socket() -> str:
    """Return the default socket path of `kvtier serve`: $KVTIER_SOCKET, or a per-user location."""
    if configured := os.environ.get("KVTIER_SOCKET"):
        return configured
    if os.geteuid() == 0:
        return "/run/kvtier/kvtier.sock"

    # The node's rules: a Slurm job inherits the login node's XDG_RUNTIME_DIR, and may have a very long TMPDIR.
    temporary, last_resort = _fallback_socket_dirs()
    fallback = str((temporary if _can_hold_sockets(temporary) else last_resort) / _SOCKET_NAME)
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    if not runtime or not _can_hold_sockets(Path(runtime, "kvtier")):
        return fallback

    # The node may have started before a login created XDG_RUNTIME_DIR.
    socket = str(Path(runtime, "kvtier", _SOCKET_NAME))
    if not os.path.exists(socket):
        with contextlib.suppress(DeniedError, UnavailableError):
            Target(socket=fallback).probe(timeout=0)
            return fallback
    return socket


def parse_endpoint(endpoint: str) -> str:
    """Return the socket path in an adapter's `endpoint` setting, or the default path if it is empty."""
    if endpoint and not endpoint.startswith("unix://"):
        raise InvalidError(f"endpoint is {endpoint!r}, want unix://<path of the node's socket>")
    return endpoint.removeprefix("unix://") or default_socket()


def cluster_tls(settings: Mapping[str, str]) -> grpc.ChannelCredentials | None:
    """Load the PEM files that tls_ca, tls_cert and tls_key name, in settings or else in the environment.

    Returns:
        Credentials for connecting to other nodes, or None if TLS is not configured.
    """
    ca = settings.get("tls_ca") or os.environ.get("KVTIER_TLS_CA", "")
    cert = settings.get("tls_cert") or os.environ.get("KVTIER_TLS_CERT", "")
    key = settings.get("tls_key") or os.environ.get("KVTIER_TLS_KEY", "")
    if bool(cert) != bool(key):
        raise InvalidError("tls_cert and tls_key must be set together")
    if not ca and not cert:
        return None

    try:
        pems = [Path(name).read_bytes() if name else None for name in (ca, key, cert)]
    except OSError as e:
        raise InvalidError(f"read the PEM files tls_ca, tls_cert and tls_key: {e}") from e
    return grpc.ssl_channel_credentials(*pems)


def _fallback_socket_dirs() -> list[Path]:
    """Return the socket directories used without XDG_RUNTIME_DIR. Any user could have created them."""
    return [Path(parent, f"kvtier-{os.geteuid()}") for parent in (os.environ.get("TMPDIR") or "/tmp", "/tmp")]


def _can_hold_sockets(directory: Path) -> bool:
    """Return whether directory has a node's socket, or this user could create the directory and the sockets."""
    if os.path.exists(directory / _SOCKET_NAME):
        return True
    if len(os.fsencode(directory / "kvtier-fd.sock")) > _MAX_SOCKET_PATH:
        return False
    existing = next((path for path in (directory, *directory.parents) if os.path.exists(path)), directory)
    return os.access(existing, os.W_OK | os.X_OK, effective_ids=True)


def _check_socket_dir(socket: str) -> None:
    """Reject a directory in which another user could impersonate the node and steal tokens and pages."""
    directory = Path(socket).parent
    if directory not in _fallback_socket_dirs():
        return  # an explicitly configured path is trusted

    try:
        info = directory.lstat()
    except OSError:
        return  # connecting fails too, and says why

    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.geteuid() or info.st_mode & 0o022:
        raise DeniedError(
            f"{directory} is owned by user {info.st_uid} with mode {stat.S_IMODE(info.st_mode):#o}, so "
            "another user could impersonate the node: point the node's --socket and KVTIER_SOCKET to a "
            "private directory"
        )


@dataclass
class Target:
    """The node to connect to. Exactly one of socket and address is set."""

    socket: str = ""
    address: str = ""
    tls: grpc.ChannelCredentials | None = None
    token: str = field(default="", repr=False)
    tls_name: str = ""  # expected in the node's certificate; empty for the host of address

    def validate(self) -> None:
        if bool(self.socket) == bool(self.address):
            raise InvalidError("set exactly one of socket (local node) and address (host:port of a remote node)")
        if self.tls is not None and not isinstance(self.tls, grpc.ChannelCredentials):
            raise InvalidError(
                f"tls is {type(self.tls).__name__}, want the result of grpc.ssl_channel_credentials(ca_pem)"
            )
        if self.tls is not None and not self.address:
            raise InvalidError("tls requires address")
        if not (self.token.isascii() and self.token.isprintable()):
            raise InvalidError("the token must consist of printable ASCII characters; check token or KVTIER_TOKEN")
        if self.token and self.address and self.tls is None and not _is_loopback(self.address):
            raise InvalidError(f"a token for {self.address} needs tls: it would be sent in the clear")

    @property
    def metadata(self) -> Metadata:
        return (("authorization", f"Bearer {self.token}"),) if self.token else None

    def channel(self) -> grpc.Channel:
        """Create a gRPC channel. It connects on first use."""
        _keep_grpc_initialized()

        # The node refuses the calls of a client with which it has no version in common.
        agent = f"kvtier/{release_name(PREVIOUS_PROTOCOL_VERSION)}-{release_name(PROTOCOL_VERSION)}"
        options = [*_OPTIONS, ("grpc.primary_user_agent", agent)]
        if self.socket:
            return grpc.insecure_channel(f"unix:{self.socket}", [*options, ("grpc.default_authority", "kvtier")])
        if self.tls is not None:
            if self.tls_name:
                options.append(("grpc.ssl_target_name_override", self.tls_name))
            return grpc.secure_channel(self.address, self.tls, options)
        return grpc.insecure_channel(self.address, options)

    def probe(self, timeout: float) -> None:
        """Try the Unix socket directly, which gives a more useful error than a gRPC status."""
        if not self.socket:
            return
        _check_socket_dir(self.socket)
        with sockets.socket(sockets.AF_UNIX) as probe:
            probe.settimeout(timeout)
            try:
                probe.connect(self.socket)
            except PermissionError as e:
                raise DeniedError(
                    f"socket {self.socket}: {e}: join the group that owns it, set kvtier serve --socket-group, "
                    f"or {_HOW_TO_CHOOSE}"
                ) from e
            except FileNotFoundError as e:
                raise UnavailableError(
                    f"socket {self.socket} does not exist: start `kvtier serve`, or {_HOW_TO_CHOOSE}"
                ) from e
            except OSError as e:
                raise UnavailableError(
                    f"socket {self.socket}: {e}: is `kvtier serve` running? If so, {_HOW_TO_CHOOSE}"
                ) from e


def release_name(version: int) -> str:
    """Return the release of a protocol version, such as "0.6"."""
    return f"{version >> 8}.{version & 0xFF}"


def _is_loopback(address: str) -> bool:
    host = address.rsplit(":", 1)[0].strip("[]")
    return host in ("localhost", "::1") or host.startswith("127.")
