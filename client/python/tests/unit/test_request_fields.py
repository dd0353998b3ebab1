"""Tests what the adapters accept from an engine's API clients. The engines' tests send the same fields in requests."""

from __future__ import annotations

import logging
from typing import Any

import pytest
from hostile_fields import FORGERY, KVTIER_FIELD, assert_not_forged, fuzzed

from kvtier import InvalidError, Retention
from kvtier._integration.logs import log, log_failure
from kvtier._integration.sessions import SessionParams
from kvtier._integration.settings import Options
from kvtier._integration.trust import RequestPolicy, RequestSettings

HOUR = Retention(0, 3600, refresh_on_hit=True)


def new_policy(**settings: Any) -> tuple[RequestPolicy, list[None]]:
    """Return a policy, and a list that has an item for each field that it has ignored."""
    ignored: list[None] = []
    return RequestPolicy(RequestSettings.parse(Options(settings, "test")), lambda: ignored.append(None)), ignored


@pytest.mark.parametrize(
    ("settings", "fields", "want", "want_ignored"),
    [
        ({}, None, None, 0),
        ({}, {"priority": -1, "store": False}, None, 0),
        ({}, {"priority": 100, "ttl": 5}, None, 2),
        ({}, {"session": "s"}, SessionParams("s", HOUR), 0),
        ({}, {"session": "s", "ttl": 60}, SessionParams("s", Retention(0, 60, refresh_on_hit=True)), 0),
        ({}, {"session": "s", "ttl": 0}, SessionParams("s", HOUR), 1),
        ({}, {"session": "s", "ttl": 3601, "priority": 1, "mirror": True}, SessionParams("s", HOUR), 3),
        ({"session_ttl": 0}, {"session": "s"}, SessionParams("s"), 0),
        ({"mirror_sessions": True}, {"session": "s"}, SessionParams("s", HOUR, mirror=True), 0),
        ({"mirror_sessions": True}, {"session": "s", "mirror": False}, SessionParams("s", HOUR), 0),
        ({"trust_requests": True}, {"priority": 100}, SessionParams("", Retention(100)), 0),
        ({"trust_requests": True}, {"session": "s", "mirror": True}, SessionParams("s", mirror=True), 0),
    ],
)
def test_ignored_fields_are_counted_and_logged_once(
    caplog: pytest.LogCaptureFixture, settings: Any, fields: Any, want: SessionParams | None, want_ignored: int
) -> None:
    policy, ignored = new_policy(**settings)
    for _ in range(3):
        assert policy.session_params(fields) == want
        assert policy.is_plain(fields) == (want is None or want.is_plain)
    assert len(ignored) == 3 * want_ignored
    assert caplog.text.count("trust_requests is off") == want_ignored


@pytest.mark.parametrize("header", ["", "header", FORGERY])
def test_no_untrusted_field_gains_rank_or_time(header: str) -> None:
    policy, _ = new_policy()
    for fields in fuzzed(KVTIER_FIELD):
        try:
            params = policy.session_params(fields, header)
        except InvalidError:
            continue
        if params is not None:
            sent = params.retention.to_proto()
            assert (sent.priority, params.mirror) == (0, False), fields
            assert 0 < sent.ttl.ToNanoseconds() <= 3600e9, fields
            assert params.session.isprintable()


@pytest.mark.parametrize("lifetime", [300, "5m", None])
def test_lifetime_is_ignored(lifetime: Any) -> None:
    policy, ignored = new_policy(trust_requests=True)
    fields = {"session": "s", "priority": 50, "lifetime": lifetime}
    assert policy.session_params(fields) == SessionParams("s", Retention(50))
    assert policy.session_params({"lifetime": lifetime}) is None
    assert not ignored


def test_text_of_a_client_adds_no_line_to_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "kvtier")
    log.warning("request %s", FORGERY * 1000)
    try:
        raise ValueError(FORGERY) from RuntimeError(FORGERY)
    except ValueError as e:
        log_failure(FORGERY, e)

    assert_not_forged(caplog.text)
    assert "RuntimeError: x\\nFORGED" in caplog.text
    assert "\n    raise ValueError(FORGERY)" in caplog.text
