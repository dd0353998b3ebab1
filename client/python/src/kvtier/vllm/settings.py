"""The connector's settings."""

from __future__ import annotations

import ipaddress
import math
import os
import re
from dataclasses import dataclass
from typing import Any

from kvtier._transport.target import cluster_tls, parse_endpoint
from kvtier.errors import InvalidError

_KEYS = (
    *("endpoint", "token", "salt", "stall_timeout", "fetch_timeout", "handover_timeout", "staging_bytes"),
    *("prefill_rate", "load_mode", "in_place_tier", "max_borrowed_bytes", "allow_untested_version"),
    *("engine_url", "session_ttl", "tls_ca", "tls_cert", "tls_key"),
)


@dataclass(frozen=True)
class Settings:
    """The keys of kv_connector_extra_config, and the engine's role. See docs/guides/vllm.md."""

    role: str
    socket: str
    token: str
    salt: bytes
    stall_timeout: float
    fetch_timeout: float
    handover_timeout: float
    staging_bytes: int
    prefill_rate: float
    load_mode: str
    in_place_tier: str
    max_borrowed_bytes: int  # per worker
    allow_untested_version: bool
    engine_url: str  # empty if the engine does not register for routing
    session_ttl: float
    cluster_tls: Any  # grpc.ChannelCredentials for other nodes, or None

    @classmethod
    def from_config(cls, vllm_config: Any) -> Settings:
        """Parse the settings. Raises InvalidError for an unknown key or an invalid value."""
        transfer = vllm_config.kv_transfer_config
        extra = transfer.kv_connector_extra_config or {}
        options = {k.removeprefix("kvtier."): v for k, v in extra.items() if k.startswith("kvtier.")}
        if unknown := sorted(f"kvtier.{key}" for key in options if key not in _KEYS):
            raise InvalidError(
                f"unknown keys {unknown} in kv_connector_extra_config; valid keys are {', '.join(_KEYS)}, "
                "each prefixed with 'kvtier.'"
            )

        on_cpu = vllm_config.device_config.device_type == "cpu"
        return cls(
            role=transfer.kv_role,
            socket=parse_endpoint(str(options.get("endpoint", ""))),
            token=str(options.get("token", os.environ.get("KVTIER_TOKEN", ""))),
            salt=str(options.get("salt", "")).encode(),
            stall_timeout=_get_number(options, "stall_timeout", 0.25),
            fetch_timeout=_get_number(options, "fetch_timeout", 2.0),
            handover_timeout=_get_number(options, "handover_timeout", 5.0),
            staging_bytes=int(_get_number(options, "staging_bytes", 0)),
            prefill_rate=_get_number(options, "prefill_rate", 0),
            load_mode=_get_choice(options, "load_mode", ("auto", "in_place", "copy")),
            in_place_tier=_get_choice(options, "in_place_tier", ("ram", "hbm") if on_cpu else ("hbm",)),
            max_borrowed_bytes=int(_get_number(options, "max_borrowed_bytes", 4 << 30)),
            allow_untested_version=_get_choice(options, "allow_untested_version", (False, True)),
            engine_url=_engine_url(options),
            session_ttl=_get_number(options, "session_ttl", 3600),
            cluster_tls=cluster_tls(options),
        )


def _engine_url(options: dict[str, Any]) -> str:
    """Return the engine's URL, validated by the same rules that the node applies.

    Otherwise a node that starts after the engine would reject every attempt to attach.
    """
    url = str(options.get("engine_url", os.environ.get("KVTIER_ENGINE_URL", ""))).removesuffix("/")
    match = re.fullmatch(r"https?://([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]+\])(?::([1-9][0-9]*))?", url)
    if url and not (match and _is_connectable(match[1]) and int(match[2] or 80) < 1 << 16):
        raise InvalidError(f"kvtier.engine_url is {url!r}, want the http://host:port at which a proxy reaches vLLM")
    return url


def _is_connectable(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return not host.startswith("[")  # a host name
    return not (address.is_unspecified or address.is_multicast or address.is_link_local)


def _get_number(options: dict[str, Any], key: str, default: float) -> float:
    """Return a setting that must be a finite, non-negative number."""
    try:
        value = float(options.get(key, default))
    except (TypeError, ValueError):
        value = math.nan
    if not 0 <= value < math.inf:
        raise InvalidError(f"kvtier.{key} is {options[key]!r}, want a number that is not negative")
    return value


def _get_choice(options: dict[str, Any], key: str, choices: tuple[Any, ...]) -> Any:
    """Return a setting whose default is the first choice."""
    value = options.get(key, choices[0])
    if value not in choices:
        raise InvalidError(f"kvtier.{key} is {value!r}, want {' or '.join(str(c).lower() for c in choices)}")
    return value
