"""The settings that every adapter accepts. See docs/guides/engines.md."""

from __future__ import annotations

import difflib
import ipaddress
import math
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import grpc

from kvtier._integration.logs import warn_if_detached
from kvtier._transport.target import cluster_tls, parse_endpoint
from kvtier.client import Client
from kvtier.errors import InvalidError

# The keys whose environment variable, such as KVTIER_TOKEN, is read by an adapter or by the node.
_KEYS_WITH_VARIABLES = ("token", "engine_url", "tls_ca", "tls_cert", "tls_key", "tls_name", "prefill_rate")


def _flatten(values: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield nested values under dotted keys. vLLM turns the flag --a.kvtier.salt into {"kvtier": {"salt": ...}}."""
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{path}{key}.")
        else:
            yield f"{path}{key}", value


def _names_kvtier(key: str) -> bool:
    """Return whether a key has kvtier's prefix in any spelling, or with one typo."""
    words = re.findall("[a-z]+", key.lower())
    return bool(re.search(r"(?i)kv[-_. ]?tier", key) or difflib.get_close_matches("kvtier", words, cutoff=0.81))


def reject_misplaced(values: Any, source: str, right_place: str) -> None:
    """Raise InvalidError if a part of the engine's configuration that no adapter reads has one of kvtier's keys."""
    keys = dict(_flatten(values)) if isinstance(values, Mapping) else {}
    if misplaced := [key for key in keys if _names_kvtier(key) or key == "salt"]:
        raise InvalidError(f"keys {misplaced} have no effect in {source}; move them to {right_place}")


class Options:
    """Reads typed values from an engine's configuration, and remembers which keys are valid.

    Each getter raises InvalidError for a value of the wrong kind. A null value counts as unset.
    """

    def __init__(self, values: Mapping[str, Any], source: str, prefix: str = "") -> None:
        """`source` names the configuration in error messages. Keys without `prefix` may be another program's.

        Raises:
            InvalidError: A key has different values in its dotted and nested forms.
        """
        self._values: dict[str, Any] = {}
        for key, value in _flatten(values):
            if key.startswith(prefix) and key in self._values and self._values[key] != value:
                raise InvalidError(f"{key} is given twice in {source}, with different values")
            self._values[key] = value
        self._nested_keys = self._values.keys() - values.keys()
        self._source = source
        self._prefix = prefix
        self._valid_keys: list[str] = []

    def _get(self, key: str, default: Any) -> Any:
        self._valid_keys.append(self._prefix + key)
        value = self._values.get(self._prefix + key)
        return default if value is None else value

    def is_set(self, key: str) -> bool:
        return self._values.get(self._prefix + key) is not None

    def text(self, key: str, default: str = "") -> str:
        value = self._get(key, default)
        if not isinstance(value, str) and self._prefix + key in self._nested_keys:
            # vLLM parses a dotted flag's value as JSON, which would make the salts 1.1 and 1.10, or 007 and 7, equal.
            raise InvalidError(f"{self._prefix}{key} was not read as text; put its value in double quotes")
        return str(value)

    def number(self, key: str, default: float) -> float:
        """Return a finite, non-negative number."""
        value = self._get(key, default)
        try:
            number = float(value)
        except (TypeError, ValueError):
            number = math.nan
        if not 0 <= number < math.inf:
            raise InvalidError(f"{self._prefix}{key} is {value!r}, want a number that is not negative")
        return number

    def choice(self, key: str, choices: tuple[Any, ...]) -> Any:
        """Return one of the choices. The first is the default."""
        value = self._get(key, choices[0])
        if value not in choices:
            wanted = " or ".join(str(choice).lower() for choice in choices)
            raise InvalidError(f"{self._prefix}{key} is {value!r}, want {wanted}")
        return value

    def engine_url(self) -> str:
        """Return the engine's URL, validated by the same rules that the node applies.

        Otherwise a node that starts after the engine would reject every attempt to attach.
        """
        url = self.text("engine_url", os.environ.get("KVTIER_ENGINE_URL", "")).removesuffix("/")
        match = re.fullmatch(r"https?://([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]+\])(?::([1-9][0-9]*))?", url)
        if url and not (match and _is_connectable(match[1]) and int(match[2] or 80) < 1 << 16):
            raise InvalidError(
                f"{self._prefix}engine_url is {url!r}, want the http://host:port at which a proxy reaches the engine"
            )
        return url

    def _is_meant_for_kvtier(self, key: str) -> bool:
        lacks_only_prefix = self._prefix + key.lower().replace("-", "_") in self._valid_keys
        return key.startswith(self._prefix) or _names_kvtier(key) or lacks_only_prefix

    def reject_unknown(self) -> None:
        """Raise InvalidError for a key or environment variable that is meant for kvtier, but that nothing reads."""
        if unknown := sorted(filter(self._is_meant_for_kvtier, self._values.keys() - self._valid_keys)):
            raise InvalidError(
                f"unknown keys {unknown} in {self._source}; valid keys are {', '.join(self._valid_keys)}"
            )

        # A launch script may use such a variable to fill in the key.
        for key in (key.removeprefix(self._prefix) for key in self._valid_keys):
            variable = f"KVTIER_{key.upper()}"
            if os.environ.get(variable) and key not in _KEYS_WITH_VARIABLES and not self.is_set(key):
                raise InvalidError(f"{variable} has no effect; set {self._prefix}{key} in {self._source}")


def _is_connectable(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return not host.startswith("[")  # a host name
    return not (address.is_unspecified or address.is_multicast or address.is_link_local)


@dataclass(frozen=True)
class CommonSettings:
    """How an adapter reaches its node. Durations are in seconds."""

    socket: str
    token: str = field(repr=False)  # empty: the client's default
    salt: bytes = field(repr=False)
    stall_timeout: float
    fetch_timeout: float
    staging_bytes: int
    prefill_rate: float  # tokens per second; 0 if unknown
    cluster_tls: grpc.ChannelCredentials | None  # for other nodes
    tls_name: str  # empty: the client's default

    @classmethod
    def parse(cls, options: Options) -> CommonSettings:
        """Read the common keys. Raises InvalidError for an invalid value."""
        return cls(
            socket=parse_endpoint(options.text("endpoint")),
            token=options.text("token"),
            salt=options.text("salt").encode(),
            stall_timeout=options.number("stall_timeout", 0.25),
            fetch_timeout=options.number("fetch_timeout", 2.0),
            staging_bytes=int(options.number("staging_bytes", 0)),
            prefill_rate=options.number("prefill_rate", 0),
            cluster_tls=cluster_tls({key: options.text(key) for key in ("tls_ca", "tls_cert", "tls_key")}),
            tls_name=options.text("tls_name"),
        )

    def connect(self, engine: str, **overrides: Any) -> Client:
        """Create a client, and warn if no node answers. `overrides` are further arguments of Client."""
        arguments: dict[str, Any] = {
            "token": self.token,
            "stall_timeout": self.stall_timeout,
            "dial_timeout": max(self.stall_timeout, 2.0),
            "call_timeout": max(self.stall_timeout, 5.0),
            "staging_bytes": self.staging_bytes,
            "prefill_rate": self.prefill_rate,
            "cluster_tls": self.cluster_tls,
            "tls_name": self.tls_name,
        }
        client = Client(self.socket, engine=engine, **arguments | overrides)
        warn_if_detached(client)
        return client
