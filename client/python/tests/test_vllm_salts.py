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


def test_adapter_weights_are_part_of_block_hashes(tmp_path: Path) -> None:
    """vLLM's hashes cover only an adapter's name and path, so the salt must cover its weights."""
    salts = HashSalts()

    def salt(adapter_id: int, inplace: bool = False, path: str = str(tmp_path)) -> bytes | None:
        lora = SimpleNamespace(lora_int_id=adapter_id, lora_name="a", lora_path=path, load_inplace=inplace)
        return salts.for_request(fake_request(lora))

    write_adapter(tmp_path, b"1" * 4096)
    salts._started_ns += 3600 * 10**9  # all files here are older than the engine
    first = salt(1)
    assert first not in (None, salts.for_request(fake_request()))

    write_adapter(tmp_path, b"2" * 8192)
    assert salt(1) is None, "the engine may still use the old adapter"
    assert salt(2) not in (None, first)

    write_adapter(tmp_path, b"1" * 4096)
    assert salt(3) == first
    assert salt(2, inplace=True) not in (None, first), "vLLM's own cache still has blocks of the replaced adapter"

    # Now the files are newer than the engine, which may have loaded older ones.
    salts._started_ns = 0
    assert (salt(4), salt(3), salt(5, inplace=True)) == (None, first, first)
    assert salt(9, path="org/adapter") is None


def test_adapter_target_layers_change_salt(tmp_path: Path) -> None:
    write_adapter(tmp_path, b"1")
    lora = SimpleNamespace(lora_int_id=1, lora_name="a", lora_path=str(tmp_path), load_inplace=True)
    lora_request = fake_request(lora)
    base_request = fake_request()
    salt_pairs = [
        (salts.for_request(lora_request), salts.for_request(base_request))
        for salts in (HashSalts("q"), HashSalts("v"), HashSalts("q"))
    ]
    assert salt_pairs[0] == salt_pairs[2]
    assert salt_pairs[0][0] != salt_pairs[1][0]
    assert salt_pairs[0][1] == salt_pairs[1][1], "requests without an adapter must share pages"


def test_unhashed_media_bypasses_cache() -> None:
    assert HashSalts().for_request(fake_request(images=("1",))) == b"", "control: hashed media needs no salt"
    salts = HashSalts(unhashed_media=True)
    for _ in range(2):  # before and after a weight update
        assert salts.for_request(fake_request()) is not None
        assert salts.for_request(fake_request(images=("1",))) is None
        salts.reset()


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
