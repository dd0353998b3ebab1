"""Sessions for SGLang, requested by {"kvtier": {"session": ...}} in a call's extra info.

SGLang's storage interface has no notion of requests. A session is therefore opened on first use and
closed in LRU order. It needs hicache_storage_pass_prefix_keys, because a session's chain starts at
the first block.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from kvtier._integration.sessions import SessionParams, SessionRequest, SessionTracker
from kvtier.client import Client
from kvtier.errors import InvalidError
from kvtier.types import Namespace

log = logging.getLogger("kvtier")

MAX_SESSIONS = 64  # open at once
_MAX_LOGGED = 64  # distinct warnings


class Sessions:
    """Tracks one rank's sessions. `suffix` makes their names unique, as each rank has its own pages."""

    def __init__(
        self,
        client: Client,
        namespace: Callable[[], Namespace],
        hash_keys: Callable[[Sequence[str]], list[bytes]],
        suffix: str,
    ) -> None:
        self._tracker = SessionTracker(client, namespace)
        self._hash_keys = hash_keys
        self._suffix = suffix
        self._lock = threading.Lock()
        self._requests: OrderedDict[str, SessionRequest] = OrderedDict()
        self._logged_warnings: set[str] = set()
        self._has_prefix_keys = False  # set once SGLang has passed prefix keys

    def params(self, extra_info: Any) -> SessionParams | None:
        """Return a call's session parameters, or None if they are absent or invalid."""
        fields = getattr(extra_info, "extra_info", None)
        try:
            params = SessionParams.parse(fields.get("kvtier")) if isinstance(fields, dict) else None
        except InvalidError as e:
            self._warn_once(str(e))
            return None
        if params is None or not params.session or not self._suffix:
            return params
        return SessionParams(params.session + self._suffix, params.retention, params.migrate_here)

    def on_lookup(self, keys: Sequence[str], extra_info: Any) -> None:
        """Open the call's session and prefetch its pages."""
        self._request_for(keys, extra_info)

    def on_loaded(self, keys: Sequence[str], extra_info: Any) -> None:
        """Append loaded pages and their prefix to the session."""
        session_request = self._request_for(keys, extra_info)
        if session_request is not None:
            session_request.saved(0, self._hash_keys([*(extra_info.prefix_keys or ()), *keys]))

    def on_stored(self, keys: Sequence[str], extra_info: Any) -> None:
        """Append stored pages and their prefix to the session."""
        params = self.params(extra_info)
        if params is not None and params.session and getattr(extra_info, "prefix_keys", None) is None:
            self._warn_once('sessions need "hicache_storage_pass_prefix_keys": true in the extra config')
        else:
            self.on_loaded(keys, extra_info)

    def _request_for(self, keys: Sequence[str], extra_info: Any) -> SessionRequest | None:
        """Return the handle of the call's session, opening it if necessary. None if it has no session."""
        params = self.params(extra_info)
        if params is None or not params.session:
            return None

        prefix = getattr(extra_info, "prefix_keys", None)
        self._has_prefix_keys = self._has_prefix_keys or prefix is not None
        if not self._has_prefix_keys:  # in a lookup, None means either an empty prefix or a disabled option
            return None

        prefix = prefix or ()
        with self._lock:
            session_request = self._requests.get(params.session)
            if session_request is None:
                session_request = self._tracker.begin(params, self._hash_keys([*prefix, *keys]))
                if session_request is None:
                    return None
                self._requests[params.session] = session_request
            self._requests.move_to_end(params.session)

            # Close the least recently used sessions beyond the limit.
            excess = len(self._requests) - MAX_SESSIONS
            evicted_requests = [self._requests.popitem(last=False)[1] for _ in range(excess)]

        for evicted in evicted_requests:
            evicted.end()
        return session_request

    def _warn_once(self, message: str) -> None:
        with self._lock:
            if message in self._logged_warnings or len(self._logged_warnings) >= _MAX_LOGGED:
                return
            self._logged_warnings.add(message)
        log.warning("pages are stored without a session: %s", message)

    def close(self) -> None:
        with self._lock:
            requests = list(self._requests.values())
            self._requests.clear()
        for session_request in requests:
            session_request.end()
        self._tracker.close()
