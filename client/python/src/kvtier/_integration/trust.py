"""Decides what an engine's API clients may ask of the cache.

All clients of an engine share its tenant's space, and the node cannot tell them apart. So by default a request may
give up cache space, but may not take it from others: whatever would rank its blocks above theirs, or keep its session
for longer, needs the setting trust_requests.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from kvtier._integration.sessions import UNSUPPORTED_FIELDS, SessionParams
from kvtier._integration.settings import Options
from kvtier.errors import InvalidError
from kvtier.types import Retention

log = logging.getLogger("kvtier")

IGNORED_FIELDS_HELP = "Request fields that were ignored or capped, because trust_requests is off."

_TRUST_ADVICE = "turn it on only if you trust every client of this engine (see SECURITY.md)"
_TTL_EFFECT = "applies only to sessions, and only up to session_ttl"


@dataclass(frozen=True)
class RequestSettings:
    """The operator's settings for requests and their sessions."""

    trust_requests: bool
    session_ttl: float  # seconds; 0 for no limit

    @classmethod
    def parse(cls, options: Options) -> RequestSettings:
        """Read the keys. Raises InvalidError for an invalid value."""
        return cls(
            trust_requests=options.choice("trust_requests", (False, True)),
            session_ttl=options.number("session_ttl", 3600),
        )


class RequestPolicy:
    """Applies RequestSettings to requests, and reports what it ignores. Used only on the scheduler thread."""

    def __init__(self, settings: RequestSettings, count_ignored: Callable[[], None]) -> None:
        self._settings = settings
        self._count_ignored = count_ignored
        self._logged_fields: set[str] = set()

    def ignore(self, field: str, effect: str = "is ignored", advice: str = _TRUST_ADVICE) -> None:
        """Count a field that does not apply for lack of trust, and log its first occurrence.

        Args:
            field: The field's name. It must be a constant, and never text from the request.
            effect: What happens to the field instead.
            advice: What the operator can do about it.
        """
        self._count_ignored()
        if field not in self._logged_fields:
            self._logged_fields.add(field)
            log.warning(
                "request field %s %s, because the setting trust_requests is off; %s; further cases are counted in "
                "kvtier_ignored_fields_total",
                field,
                effect,
                advice,
            )

    def session_params(self, fields: Any, default_session: str = "") -> SessionParams | None:
        """Return the session and retention that a request gets, or None if it gets neither.

        Args:
            fields: The request's "kvtier" field.
            default_session: The session that the request names outside that field, such as in a header.

        Raises:
            InvalidError: The field is malformed.
        """
        self._warn_of_unsupported(fields)
        asked = self._parse(fields, default_session)
        if asked is None:
            return None
        if not self._settings.trust_requests:
            return self._restrict(asked, has_ttl="ttl" in (fields or {}))

        # Nothing else would ever end the priority of a conversation that is over.
        if asked.retention is not None and not asked.retention.ttl:
            ttl = self._settings.session_ttl
            return replace(asked, retention=Retention(asked.retention.priority, ttl, refresh_on_hit=ttl > 0))
        return asked

    def has_priority(self, fields: Any, default_session: str = "") -> bool:
        """Return whether a request's blocks get a priority. Unlike session_params, it reports nothing."""
        try:
            asked = self._parse(fields, default_session)
        except InvalidError:
            return False
        return self._settings.trust_requests and asked is not None and asked.retention is not None

    def _warn_of_unsupported(self, fields: Any) -> None:
        for name in UNSUPPORTED_FIELDS:
            if isinstance(fields, dict) and name in fields and name not in self._logged_fields:
                self._logged_fields.add(name)
                log.warning("request field kvtier.%s is not supported, and has no effect", name)

    def _parse(self, fields: Any, default_session: str) -> SessionParams | None:
        if default_session and isinstance(fields, dict | None):  # clients never close such a session
            fields = {"session": default_session, "ttl": self._settings.session_ttl} | (fields or {})
        return SessionParams.parse(fields)

    def _restrict(self, asked: SessionParams, has_ttl: bool) -> SessionParams | None:
        """Return the part of its parameters that an untrusted request gets."""
        if asked.retention is not None:
            self.ignore("kvtier.priority")

        if not asked.session:
            if asked.ttl:
                self.ignore("kvtier.ttl", _TTL_EFFECT)
            return None

        ttl, max_ttl = asked.ttl, self._settings.session_ttl
        is_too_long = max_ttl > 0 and (ttl == 0 or ttl > max_ttl)  # a TTL of 0 never ends
        if is_too_long:
            ttl = max_ttl
            if has_ttl:
                self.ignore("kvtier.ttl", _TTL_EFFECT)
        return replace(asked, retention=None, ttl=ttl)
