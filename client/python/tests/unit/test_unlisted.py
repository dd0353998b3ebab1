"""Tests the rule by which an engine's unknown settings count towards its namespace."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
from conftest import LAYOUT, local_client
from launcher import Nodes

from kvtier._integration import unlisted


def test_only_listed_names_prefixes_and_values_are_harmless(tmp_path: Path) -> None:
    (harmless := tmp_path / "harmless.txt").write_text("port NCCL_*  # comment\nmode=static routing=static")
    counted = {"comment": 1, "ports": 1, "MY_NCCL_ALGO": "a", "routing": "fake"}
    assert unlisted.without_listed(counted | {"port": 1, "NCCL_ALGO": "a", "mode": "static"}, harmless) == counted


def test_user_declares_names_and_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVTIER_HARMLESS_SETTINGS", "A_B, --c-d,*")
    assert unlisted.without_declared({"A_B": 1, "c_d": 1, "e": 1}) == {"e": 1}


def test_revision_depends_on_names_and_values_but_not_on_their_order() -> None:
    different = [{}, {"a": 1}, {"a": 2}, {"b": 1}, {"a": None}, {"a": 1, "b": 1}]
    assert len(set(map(unlisted.revision_part, different))) == len(different)
    assert unlisted.revision_part({"a": {0, 8}, "b": 1}) == unlisted.revision_part({"b": 1, "a": {8, 0}})
    assert unlisted.revision_part({}) == ""


def test_source_search_finds_each_way_of_reading_a_variable(tmp_path: Path) -> None:
    (tmp_path / "model.py").write_text("""
        os.getenv("V1"), os.environ['V2'], "V3" not in os.environ, envs.V4.is_set(), get_bool_env_var(
            "V5"
        )
        _MODE_ENV = "V6"
        names = ("ENGINE_V7", "HOME"), envs.ENGINE_DECLARED.get()
    """)
    (tmp_path / "kernel.cuh").write_text('std::getenv("V8")')
    (tmp_path / "test").mkdir()
    (tmp_path / "test" / "test_model.py").write_text('os.getenv("CI")')

    source = unlisted.EngineSource((str(tmp_path),), prefixes=("ENGINE_",), skipped=("test",))
    assert source.variables == {"V1", "V2", "V3", "V4", "V5", "V6", "ENGINE_V7", "V8"}


def test_status_names_the_settings_that_differ(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    # The node would refuse a report of all these.
    common = {f"x{number}": 1 for number in range(200)} | {"a\nb": 1, "a" * 97: 1}
    first, second = common | {"key": "hunter2", "one": 1}, common | {"key": "other", "two": 1}

    node = nodes()
    with (
        caplog.at_level("INFO", "kvtier"),
        local_client(node, setting_digests=unlisted.announce(first)) as a,
        local_client(node, setting_digests=unlisted.announce(second)) as b,
    ):
        a.register(dataclasses.replace(LAYOUT, revision=unlisted.revision_part(first)))
        b.register(dataclasses.replace(LAYOUT, revision=unlisted.revision_part(second)))
        status = node.status()
    assert "they differ in the settings key, one, two;" in status
    assert "hunter2" not in status + caplog.text
