"""Runs the first example of the client's README."""

from __future__ import annotations

import functools
import re

import pytest
from launcher import ROOT, Nodes

import kvtier


def test_readme_example(nodes: Nodes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    readme = (ROOT / "client/python/README.md").read_text()
    code = re.findall(r"^```python\n(.*?)^```", readme, re.DOTALL | re.MULTILINE)[0]
    (promised_output,) = re.findall(r"print\(.*# (.*\n)", code)
    monkeypatch.setenv("KVTIER_SOCKET", nodes().socket)

    # With the default timeouts, the client would take a node on a busy machine for a hung one.
    patient_client = functools.partial(kvtier.Client, stall_timeout=20.0, call_timeout=20.0, dial_timeout=20.0)
    monkeypatch.setattr(kvtier, "Client", patient_client)
    exec(compile(code, "README.md", "exec"), {})

    assert capsys.readouterr().out == promised_output
