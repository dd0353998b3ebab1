"""Pins the names under which adapters store pages. A change gives their users an empty cache at the upgrade.

See docs/reference/compatibility.md before changing a value.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import blake3
import pytest
from conftest import local_client
from launcher import SUPPORT, Node
from layouts_child import COMMIT

import kvtier
from kvtier.vllm.salts import salted_hashes

NAMESPACE_IDS = {
    "vllm_connector": "54978a26ec175207bdab4d4c059fa795180a24f2772fcbdbf6a7aba720bf25c0",
    "vllm_draft": "f07fbf574a18132b3d45ba49f7ab329b92c480b3bd8f6ffada3a82e020bf25c0",
    "vllm_hub": "bb201c10ae8f169ca6dfcd5ab50d9d3fd3f09fcff3b0fcaa4783af3620bf25c0",
    "lmcache_hub": "8268771d3d14ffb049a3f263731a497db4dac9247b63c3666f2479ae20bf25c0",
    "transformers ./m": "fab24ccbec8a9542d033a1221982776afc0bc0e329973c90246caf0120bf25c0",
    "vllm_tier": "b116e344091a19082215a8d069f06e6b00bf2c4b1d9c1afd3e90d7b920bf25c0",
    "sglang_backend": "6271df09cae91babfadfcdcb8bda8ce7a7a85ea846f3b6162c90922420bf25c0",
    "sglang_linker": "303bc7d4c8048ca59bf7f4e9e7f880975cfa387ee868eb086f8dc9a220bf25c0",
    "lmcache": "afdd4f993db8d3f651d018452265f44ee5bb589833123f03c6ff208120bf25c0",
    "transformers": "59d7d27f0c48e69cf3a9d7834a2333508f4b75132613050e75ee686320bf25c0",
}


def write_checkpoint(model: Path) -> Path:
    model.mkdir(parents=True)
    header, weights = b'{"w":{"data_offsets":[0,4194304]}}', blake3.blake3().digest(4 << 20)
    (model / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + weights)
    (model / "config.json").write_text("{}")
    return model


def namespace_ids(node: Node, directory: Path, calls: Iterable[str]) -> list[str]:
    """Return the ID of the layout that each call of layouts_child.py builds."""
    env = {**os.environ, "PYTHONPATH": str(Path(kvtier.__file__).parents[1])}
    env.pop("PYTHONHASHSEED", None)
    child = SUPPORT / "layouts_child.py"
    layouts = json.loads(subprocess.check_output([sys.executable, child, *calls], cwd=directory, env=env))
    for fields in layouts.values():
        fields["parts"] = tuple(kvtier.Part(**part | {"ranks": tuple(part["ranks"])}) for part in fields["parts"])

    with local_client(node) as client:
        return [client.register(kvtier.Layout(**fields)).id.hex() for fields in layouts.values()]


def test_adapters_keep_their_namespace_ids(shared_node: Node, tmp_path: Path) -> None:
    write_checkpoint(tmp_path / "model")
    assert dict(zip(NAMESPACE_IDS, namespace_ids(shared_node, tmp_path, NAMESPACE_IDS), strict=True)) == NAMESPACE_IDS


@pytest.mark.parametrize("adapter", ["vllm_draft", "lmcache", "transformers"])
def test_spelling_of_a_path_does_not_count(shared_node: Node, tmp_path: Path, adapter: str) -> None:
    (tmp_path / "link").symlink_to(write_checkpoint(tmp_path / "a/model"))
    same = ["a/model", "a/model/", "a//model", "a/./model/."]
    others = ["link", "a/../a/model", f"{tmp_path}/a/model"]
    ids = namespace_ids(shared_node, tmp_path, (f"{adapter} {path}" for path in same + others))
    assert (len(set(ids[: len(same)])), len(set(ids))) == (1, 1 + len(others))


def write_snapshot(cache: Path, commit: str = COMMIT) -> Path:
    """Write a checkpoint as the hub's client does, as the newest commit."""
    repository = cache / "models--org--model"
    snapshot = repository / "snapshots" / commit
    snapshot.mkdir(parents=True)
    for blob in write_checkpoint(repository / "blobs").iterdir():
        (snapshot / blob.name).symlink_to(f"../../blobs/{blob.name}")
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    return snapshot


@pytest.mark.parametrize("adapter", ["vllm_hub", "lmcache_hub"])
def test_snapshot_counts_as_its_hub_name(shared_node: Node, tmp_path: Path, adapter: str) -> None:
    calls = (f"{adapter} {path}" for path in ("org/model", *(write_snapshot(tmp_path / cache) for cache in "ab")))
    assert set(namespace_ids(shared_node, tmp_path, calls)) == {NAMESPACE_IDS[adapter]}


def test_transformers_snapshot_counts_as_its_pinned_hub_name(shared_node: Node, tmp_path: Path) -> None:
    calls = f"transformers org/model {COMMIT}", f"transformers {write_snapshot(tmp_path)} {COMMIT}"
    assert len(set(namespace_ids(shared_node, tmp_path, calls))) == 1


@pytest.mark.parametrize("adapter", ["vllm_hub", "lmcache", "transformers"])
def test_commit_of_a_snapshot_counts(shared_node: Node, tmp_path: Path, adapter: str) -> None:
    places = ("a", COMMIT), ("b", COMMIT), ("c", "cd" * 20)
    paths = [write_snapshot(tmp_path / cache, commit) for cache, commit in places]
    first, copy, other = namespace_ids(shared_node, tmp_path, (f"{adapter} {path}" for path in paths))
    assert first == copy != other


def test_salted_block_hashes_do_not_change() -> None:
    (salted,) = salted_hashes([bytes(range(16))], b"salt")
    assert salted.hex() == "f8b51306d5782c14cd987e5a74e1ccdf31cee76ade4111724316e82a4466e101"
