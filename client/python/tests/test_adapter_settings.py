"""The settings that all adapters share."""

from __future__ import annotations

from typing import Any

import pytest
from conftest import Node

import kvtier
from kvtier._integration.settings import CommonSettings, Options


def parse(**values: Any) -> CommonSettings:
    options = Options(values, "the test")
    settings = CommonSettings.parse(options)
    options.reject_unknown()
    return settings


@pytest.mark.parametrize(("token", "tenant"), [(None, "chat"), ("", "chat"), ("batch" * 10, "batch")])
def test_setting_overrides_environment(
    tenant_node: Node, monkeypatch: pytest.MonkeyPatch, token: str | None, tenant: str
) -> None:
    monkeypatch.setenv("KVTIER_SOCKET", tenant_node.socket)
    with parse(token=token, stall_timeout=20).connect("test") as client:
        assert client.tenant == tenant


def test_missing_node_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with parse(endpoint="unix:///nonexistent.sock").connect("test"):
        assert "cannot reach a node at /nonexistent.sock" in caplog.text


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"endpoint": "tcp://x"}, "want unix://"),
        ({"tokn": "x"}, r"unknown keys \['tokn'\] in the test; valid keys are endpoint, token"),
        ({"staging_bytes": "1GiB"}, "staging_bytes is '1GiB', want a number"),
        ({"fetch_timeout": -1}, "want a number that is not negative"),
        ({"stall_timeout": "nan"}, "want a number"),
        ({"tls_cert": "x"}, "must be set together"),
    ],
)
def test_invalid_settings(values: dict[str, Any], message: str) -> None:
    with pytest.raises(kvtier.InvalidError, match=message):
        parse(**values)
