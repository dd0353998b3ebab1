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

HOUR = 3600
TRUSTING = {"trust_requests": True}


def lasting(priority: int, ttl: float) -> Retention:
    return Retention(priority, ttl, refresh_on_hit=True)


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
        ({}, {"session": "s"}, SessionParams("s", ttl=HOUR), 0),
        ({}, {"session": "s", "ttl": 60}, SessionParams("s", ttl=60), 0),
        ({}, {"session": "s", "ttl": 0}, SessionParams("s", ttl=HOUR), 1),
        ({}, {"session": "s", "ttl": 3601, "priority": 1}, SessionParams("s", ttl=HOUR), 2),
        ({"session_ttl": 0}, {"session": "s"}, SessionParams("s"), 0),
        (TRUSTING, {"session": "s"}, SessionParams("s"), 0),
        # A priority lasts for the request's ttl, or else for session_ttl.
        (TRUSTING, {"priority": 100}, SessionParams("", lasting(100, HOUR)), 0),
        (TRUSTING, {"session": "s", "priority": 100, "ttl": 0}, SessionParams("s", lasting(100, HOUR)), 0),
        (TRUSTING, {"session": "s", "priority": 100, "ttl": 5000}, SessionParams("s", lasting(100, 5000), ttl=5000), 0),
        (TRUSTING | {"session_ttl": 0}, {"priority": 100}, SessionParams("", Retention(100)), 0),
    ],
)
def test_ignored_fields_are_counted_and_logged_once(
    caplog: pytest.LogCaptureFixture, settings: Any, fields: Any, want: SessionParams | None, want_ignored: int
) -> None:
    policy, ignored = new_policy(**settings)
    for _ in range(3):
        assert policy.session_params(fields) == want
        assert policy.has_priority(fields) == (want is not None and want.retention is not None)
    assert len(ignored) == 3 * want_ignored
    assert caplog.text.count("trust_requests is off") == want_ignored


@pytest.mark.parametrize("name", ["mirror", "lifetime", "cache_control"])
@pytest.mark.parametrize("value", [True, 300, "1h", {"type": "ephemeral"}, None])
def test_unsupported_field_leaves_the_others_in_effect(caplog: pytest.LogCaptureFixture, name: str, value: Any) -> None:
    policy, _ = new_policy(**TRUSTING)
    for _ in range(2):
        params = policy.session_params({"session": "s", "priority": 5, name: value})
        assert params == SessionParams("s", lasting(5, HOUR))
    assert caplog.text.count(f"kvtier.{name} is not supported") == 1


def test_removed_setting_is_an_error_that_names_it() -> None:
    options = Options({"kvtier.mirror_sessions": True}, "test", "kvtier.")
    RequestSettings.parse(options)
    with pytest.raises(InvalidError, match="mirror_sessions"):
        options.reject_unknown()


@pytest.mark.parametrize("header", ["", "header", FORGERY])
def test_no_untrusted_field_gains_rank_or_time(header: str) -> None:
    policy, _ = new_policy()
    for fields in fuzzed(KVTIER_FIELD):
        try:
            params = policy.session_params(fields, header)
        except InvalidError:
            continue
        if params is not None:
            assert params.retention is None, fields
            assert 0 < params.ttl <= HOUR, fields
            assert params.session.isprintable()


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
