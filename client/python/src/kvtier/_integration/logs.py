"""Failure reporting for the adapters.

An engine's clients choose request IDs, session names and other text that ends up in messages and exceptions. So
importing this module adds a filter to the package's logger, which keeps each message on one line of bounded length.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
import traceback
from collections.abc import Iterator

from kvtier.client import Client
from kvtier.errors import KvtierError

log = logging.getLogger("kvtier")

_REPEAT_INTERVAL = 30.0  # seconds between warnings about one operation
_last_warning: dict[str, float] = {}

_MAX_MESSAGE_LENGTH = 4096  # characters


def _one_line(text: str) -> str:
    """Truncate text, and escape its line breaks, terminal controls and other unprintable characters."""
    if len(text) > _MAX_MESSAGE_LENGTH:
        text = f"{text[:_MAX_MESSAGE_LENGTH]}..."
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _escape(record: logging.LogRecord) -> bool:
    record.msg = _one_line(record.getMessage())
    record.args = ()

    # Formatters print exc_text in place of the traceback. Its frames show only source code, so they keep their lines.
    if record.exc_info:
        parts = [part.strip("\n") for part in traceback.format_exception(*record.exc_info)]
        record.exc_text = "\n".join(part if part.startswith('  File "') else _one_line(part) for part in parts)
    return True


log.addFilter(_escape)


def use_vllm_logger() -> None:
    """Give the package's log records the level, format and destination of vLLM's own."""
    log.parent = logging.getLogger("vllm")
    log.setLevel(log.level)  # clears the cached effective level
    log.addFilter(_add_prefix)


def _add_prefix(record: logging.LogRecord) -> bool:
    record.msg = f"kvtier: {record.msg}"  # vLLM's format omits the logger's name
    return True


def log_failure(operation: str, cause: Exception | str) -> None:
    """Warn that an operation failed. Repeats are logged at debug level for a while."""
    now = time.monotonic()
    level = logging.DEBUG
    if now - _last_warning.get(operation, -math.inf) >= _REPEAT_INTERVAL:
        _last_warning[operation] = now
        level = logging.WARNING
    unexpected = None if isinstance(cause, (str, KvtierError)) else cause
    log.log(level, "%s failed: %s (see docs/troubleshooting.md)", operation, cause, exc_info=unexpected, stacklevel=2)


@contextlib.contextmanager
def logging_failure(operation: str) -> Iterator[None]:
    """End a block at an exception, which is passed to `log_failure` instead of being raised."""
    try:
        yield
    except Exception as e:
        log_failure(operation, e)


def warn_if_detached(client: Client) -> None:
    """Explain at startup that the engine runs without its cache."""
    try:
        client.wait_ready(0)
    except KvtierError as e:
        log.warning(
            "cannot reach a node at %s, so requests run without the cache until one answers: start `kvtier serve`, "
            "or correct the endpoint setting or KVTIER_SOCKET (%s); see docs/troubleshooting.md",
            client.socket,
            e,
        )
