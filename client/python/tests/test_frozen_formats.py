"""Pins the names under which adapters store pages. A change gives their users an empty cache at the upgrade.

See docs/reference/compatibility.md before changing a value.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import blake3
from conftest import Node, local_client

import kvtier
from kvtier.vllm.salts import salted_hashes

NAMESPACE_IDS = {
    "vllm_connector": "54978a26ec175207bdab4d4c059fa795180a24f2772fcbdbf6a7aba720bf25c0",
    "vllm_tier": "b116e344091a19082215a8d069f06e6b00bf2c4b1d9c1afd3e90d7b920bf25c0",
    "sglang_backend": "6271df09cae91babfadfcdcb8bda8ce7a7a85ea846f3b6162c90922420bf25c0",
    "sglang_linker": "303bc7d4c8048ca59bf7f4e9e7f880975cfa387ee868eb086f8dc9a220bf25c0",
    "lmcache": "afdd4f993db8d3f651d018452265f44ee5bb589833123f03c6ff208120bf25c0",
    "transformers": "59d7d27f0c48e69cf3a9d7834a2333508f4b75132613050e75ee686320bf25c0",
}


def test_adapters_keep_their_namespace_ids(shared_node: Node, tmp_path: Path) -> None:
    model = tmp_path / "model"
    model.mkdir()
    header, weights = b'{"w":{"data_offsets":[0,4194304]}}', blake3.blake3().digest(4 << 20)
    (model / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weights)
    (model / "config.json").write_text("{}")

    env = {**os.environ, "PYTHONPATH": str(Path(kvtier.__file__).parents[1])}
    env.pop("PYTHONHASHSEED", None)
    child = Path(__file__).with_name("layouts_child.py")
    layouts = json.loads(subprocess.check_output([sys.executable, child], cwd=tmp_path, env=env))
    for fields in layouts.values():
        fields["parts"] = tuple(kvtier.Part(**part | {"ranks": tuple(part["ranks"])}) for part in fields["parts"])

    with local_client(shared_node) as client:
        found = {name: client.register(kvtier.Layout(**fields)).id.hex() for name, fields in layouts.items()}
    assert found == NAMESPACE_IDS, layouts


def test_salted_block_hashes_do_not_change() -> None:
    (salted,) = salted_hashes([bytes(range(16))], b"salt")
    assert salted.hex() == "f8b51306d5782c14cd987e5a74e1ccdf31cee76ade4111724316e82a4466e101"
