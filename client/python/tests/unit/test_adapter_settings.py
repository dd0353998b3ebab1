"""The settings that all adapters share."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from launcher import Node

import kvtier
from kvtier._integration.settings import CommonSettings, Options
from kvtier.vllm.settings import check_placement


def parse(prefix: str = "", **values: Any) -> CommonSettings:
    options = Options(values, "the test", prefix)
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


def test_nested_keys_apply_and_foreign_keys_pass() -> None:
    foreign = {"lmcache.mp.port": 1, "other": {"salt": "b"}, "kv_timeout": 1, "tier": 1}
    settings = parse("kvtier.", **{"kvtier": {"salt": "a"}, "kvtier.token": "t", **foreign})
    assert (settings.salt, settings.token) == (b"a", "t")


@pytest.mark.parametrize(
    "values",
    [
        *({key: "a"} for key in ("salt", "Stall-Timeout", "kvtier", "kvtier_salt", "KV-Tier.salt", "kvteir.salt")),
        {"kvtier": {"slat": "a"}},
        {"kvtier": {"salt": {"a": "b"}}},
        {"kvtier": {"salt": 1.10}},
        {"kvtier": {"salt": 7}},
        {"kvtier": {"salt": "a"}, "kvtier.salt": "b"},
        {"extra": {"kvtier.salt": "a"}},
    ],
    ids=str,
)
def test_other_spellings_are_refused(values: dict[str, Any]) -> None:
    with pytest.raises(kvtier.InvalidError):
        parse("kvtier.", **values)


def test_variable_without_effect_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVTIER_SALT", "a")
    assert parse(salt="a").salt == b"a"
    with pytest.raises(kvtier.InvalidError, match="KVTIER_SALT has no effect"):
        parse()


@pytest.mark.parametrize("place", ["MultiConnector", "NixlConnector", "OffloadingConnector", "--additional-config"])
def test_misplaced_keys_are_refused(place: str) -> None:
    def connector(name: str, **extra: Any) -> dict[str, Any]:
        return {"kv_connector": name, "kv_connector_extra_config": extra | keys.get(name, {})}

    keys = {name: {"kvtier": {"salt": "a"}} for name in (place, "KvtierConnector")}
    inner = [connector(name) for name in ("NixlConnector", "OffloadingConnector", "KvtierConnector")]
    transfer = SimpleNamespace(**connector("MultiConnector", connectors=inner))
    with pytest.raises(kvtier.InvalidError, match=f"{place}; move them"):
        check_placement(SimpleNamespace(kv_transfer_config=transfer, additional_config=keys.get("--additional-config")))
