"""Runs the example that uses only the .proto files, with the commands of its guide."""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from launcher import ROOT, Nodes

pytestmark = pytest.mark.e2e


def test_example_prints_what_the_guide_shows(nodes: Nodes, tmp_path: Path) -> None:
    guide = (ROOT / "docs/guides/write-a-client.md").read_text()
    ((commands, promised_output),) = re.findall(r"```sh\npip install .*\n([^`]*)```\s*```text\n([^`]*)```", guide)
    assert "grpc_client.py" in commands

    # The tests have the guide's packages in two environments. With -S, Python does not find the
    # editable installation of kvtier in the second.
    commands = commands.replace("python -m grpc_tools", f"{ROOT}/bin/tools/protoc-python/bin/python -m grpc_tools")
    commands = commands.replace("=stubs python ", f"=stubs:{sysconfig.get_path('platlib')} {sys.executable} -S ")
    commands = commands.replace("127.0.0.1:7440", nodes(listen="127.0.0.1:0").address)
    for directory in ("proto", "examples"):
        (tmp_path / directory).symlink_to(ROOT / directory)

    assert subprocess.check_output(["sh", "-ec", commands], cwd=tmp_path, text=True, timeout=300) == promised_output
