"""Tests the salts and checkpoint digests that extend vLLM's block hashes."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtier._integration.checkpoint import checkpoint_digest
from kvtier.vllm.salts import HashSalts


def fake_request(lora: Any = None, images: tuple[str, ...] = ()) -> SimpleNamespace:
    return SimpleNamespace(lora_request=lora, mm_features=images)


def write_adapter(directory: Path, weights: bytes) -> None:
    """Write a checkpoint of two tensors, of which only the second varies."""
    fixed_tensor = bytes(1 << 20)
    header = json.dumps(
        {
            "q": {"dtype": "U8", "shape": [len(fixed_tensor)], "data_offsets": [0, len(fixed_tensor)]},
            "v": {
                "dtype": "U8",
                "shape": [len(weights)],
                "data_offsets": [len(fixed_tensor), len(fixed_tensor) + len(weights)],
            },
        }
    ).encode()
    directory.mkdir(exist_ok=True)
    temporary = directory / "new"
    temporary.write_bytes(len(header).to_bytes(8, "little") + header + fixed_tensor + weights)
    os.replace(temporary, directory / "adapter_model.safetensors")


ADAPTER = SimpleNamespace(lora_name="a", lora_path="/a")
IMAGE = fake_request(images=("1",))


def started(**options: Any) -> HashSalts:
    salts = HashSalts(**options)
    salts.start(b"original")
    return salts


def test_salt_names_the_weights_only_if_they_computed_the_whole_cache() -> None:
    first, second = started(), started()
    assert first.for_request(fake_request(), None) == b""
    for digest in (b"new", b"original"):
        for salts in (first, second):
            salts.set_weights(digest)
        assert b"" != first.base != second.base

    for salts in (first, second):
        salts.clear_blocks()
        salts.set_weights(b"new")
    assert b"" != first.base == second.base


def test_engine_with_unknown_original_weights_never_shares() -> None:
    salts = HashSalts()
    salts.start(None)
    salts.clear_blocks()
    salts.set_weights(b"new")
    assert salts.is_private


def test_adapter_is_private_from_its_replacement_to_the_next_reset() -> None:
    request = fake_request(ADAPTER)
    old, new = (started().for_request(request, digest) for digest in (b"old", b"new"))
    salts = started()
    assert salts.for_request(request, b"old") == old != new
    assert not {salts.for_request(request, digest) for digest in (b"new", b"old", None)} & {old, new}
    assert salts.for_request(fake_request(), None) == b""

    salts.clear_blocks()
    salts.set_weights(b"original")
    assert salts.for_request(request, b"new") == new


def test_adapter_target_layers_change_salt() -> None:
    first, second = (started(lora=modules) for modules in "qv")
    assert first.for_request(fake_request(ADAPTER), b"1") != second.for_request(fake_request(ADAPTER), b"1")
    assert first.base == second.base, "requests without an adapter must share pages"


def test_media_is_private_until_older_embeddings_and_their_blocks_are_gone() -> None:
    salts = started()
    salts.for_request(IMAGE, None)
    for clear, is_shared in ((salts.clear_blocks, False), (salts.clear_embeddings, False), (salts.clear_blocks, True)):
        clear()
        salts.set_weights(b"new")
        assert not salts.is_private
        assert (salts.for_request(IMAGE, None) == salts.base) == is_shared


def test_embeddings_of_an_adapter_are_known_by_its_name_alone() -> None:
    moved = fake_request(SimpleNamespace(lora_name="a", lora_path="/b"), images=("1",))
    salts = started(adapts_media=True)
    salts.for_request(fake_request(ADAPTER, images=("1",)), b"old")
    assert salts.for_request(moved, b"new") != started(adapts_media=True).for_request(moved, b"new")


def test_unhashed_media_bypasses_cache() -> None:
    assert started().for_request(IMAGE, None) == b"", "control: hashed media needs no salt"
    salts = started(unhashed_media=True)
    assert (salts.for_request(fake_request(), None), salts.for_request(IMAGE, None)) == (b"", None)


def test_one_changed_tensor_changes_digest(tmp_path: Path) -> None:
    digests = set()
    for weights in (b"1" * (1 << 20), b"2" * (1 << 20)):
        write_adapter(tmp_path, weights)
        digests |= {checkpoint_digest(str(tmp_path)), checkpoint_digest(str(tmp_path / "adapter_model.safetensors"))}
        (tmp_path / "model.gguf").write_bytes(bytes(8 << 20) + weights + bytes(8 << 20))
        digests.add(checkpoint_digest(str(tmp_path / "model.gguf")))
        (tmp_path / "model.gguf").unlink()
    (tmp_path / "config.json").write_text('{"rope_theta": 1}')
    assert len(digests | {checkpoint_digest(str(tmp_path))}) == 5, "a directory with one file has that file's digest"
    assert checkpoint_digest(str(tmp_path / "none")) == checkpoint_digest("org/model") == ""


def test_preprocessor_config_changes_digest(tmp_path: Path) -> None:
    write_adapter(tmp_path, b"1")
    digests = {checkpoint_digest(str(tmp_path))}
    for name in ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"):
        for size in (224, 448):
            (tmp_path / name).write_text(f'{{"size": {size}}}')
            digests.add(checkpoint_digest(str(tmp_path)))
    assert len(digests) == 7


def test_checkpoint_sampling_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for i in range(5):
        with (tmp_path / f"{i}.bin").open("wb") as file:
            file.truncate(32 << 20)
    read = os.pread
    reads = []
    monkeypatch.setattr(os, "pread", lambda *args: (reads.append(args), read(*args))[1])
    assert checkpoint_digest(str(tmp_path))
    assert 4000 < len(reads) <= 4096


def test_version_changes_whenever_a_running_request_gets_another_salt() -> None:
    request = fake_request(ADAPTER, images=("1",))
    for change in (
        lambda salts: salts.set_weights(b"new"),
        lambda salts: salts.for_request(fake_request(ADAPTER), b"another adapter"),
    ):
        salts = started()
        salt, version = salts.for_request(request, b"adapter"), salts.version
        assert (salts.for_request(request, b"adapter"), salts.version) == (salt, version)

        change(salts)
        assert salts.version != version
        assert salts.for_request(request, b"adapter") != salt

    # The next step must record the running requests in an emptied cache.
    for clear in (salts.clear_blocks, salts.clear_embeddings):
        version = salts.version
        clear()
        assert salts.version != version
