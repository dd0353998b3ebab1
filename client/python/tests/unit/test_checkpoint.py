"""Tests the two ways of noticing that a checkpoint changed while an engine was loading it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from conftest import eventually

from kvtier._integration.checkpoint import canonical_name, changed_since, checkpoint_digest, model_name, source_stamp


def clock_tick(directory: Path) -> float:
    """Return a time after all earlier changes to files, and before all later ones."""
    probe = directory / "probe"

    def now() -> float:
        probe.touch()
        return probe.stat().st_ctime

    before = now()
    eventually("the filesystem's clock to advance", lambda: now() > before)
    return before


def move_link(link: Path, *targets: str) -> None:
    for target in targets:
        link.with_name("new").symlink_to(target)
        link.with_name("new").replace(link)


def swap(first: Path, second: Path) -> None:
    first.rename(first.with_name("old"))
    second.rename(first)


def rewrite_keeping_times(file: Path) -> None:
    stat = file.stat()
    file.write_text("x")
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def write_index(model: Path, shard: str) -> None:
    (model / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"weight": shard}}))


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Two releases, of which "current" leads to the first through two symlinks. Its files are symlinks too."""
    for release in "12":
        model = tmp_path / release / "model"
        model.mkdir(parents=True)
        (model / "config.json").write_text("{}")
        (tmp_path / f"blob{release}").write_text(release)
        (model / "model.safetensors").symlink_to(f"../../blob{release}")
    (tmp_path / "stable").symlink_to("1")
    (tmp_path / "current").symlink_to("stable")
    return tmp_path


CHANGES: dict[str, Callable[[Path], object]] = {
    "weights are rewritten": lambda root: rewrite_keeping_times(root / "blob1"),
    "config is rewritten": lambda root: (root / "1/model/config.json").write_text("[]"),
    "index is written": lambda root: write_index(root / "1/model", "model.safetensors"),
    "file is added": lambda root: (root / "1/model/more.bin").write_text("3"),
    "file is removed": lambda root: (root / "1/model/model.safetensors").unlink(),
    "directory is removed": lambda root: shutil.rmtree(root / "1"),
    "directory is replaced": lambda root: swap(root / "1/model", root / "2/model"),
    "parent is replaced": lambda root: swap(root / "1", root / "2"),
    "symlink moves": lambda root: move_link(root / "current", "2"),
    "symlink moves back": lambda root: move_link(root / "current", "2", "stable"),
    "inner symlink moves back": lambda root: move_link(root / "stable", "2", "1"),
    "file's symlink moves back": lambda root: move_link(root / "1/model/model.safetensors", "x", "../../blob1"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_change_is_noticed(root: Path, change: str) -> None:
    path = str(root / "current/model")
    stamp, started = source_stamp(path), clock_tick(root)
    CHANGES[change](root)
    assert source_stamp(path) != stamp
    assert changed_since(path, started)


@pytest.fixture
def sidecar_root(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The files of `root` in another mount namespace. In ours, their path has other files of the same names."""
    mount_point = tmp_path_factory.mktemp("image")
    shutil.copytree(root, mount_point, symlinks=True, dirs_exist_ok=True)
    script = 'mount --bind "$0" "$1" && echo mounted && exec cat'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, root, mount_point]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as sidecar:
        assert sidecar.stdout.readline() == "mounted\n"
        yield Path(f"/proc/{sidecar.pid}/root{mount_point}")


@pytest.mark.e2e
@pytest.mark.parametrize("change", CHANGES)
def test_checkpoint_in_another_container(root: Path, sidecar_root: Path, change: str) -> None:
    (root / "only-there").symlink_to("current")
    (root / "models").symlink_to(sidecar_root / "only-there/model")
    paths = [str(root / "models"), str(sidecar_root / "current/model")]
    stamps, started = {path: source_stamp(path) for path in paths}, clock_tick(root)
    for path in paths:
        assert source_stamp(path) == stamps[path] != ""
        assert not changed_since(path, started)

    CHANGES[change](root)
    for path in paths:
        assert source_stamp(path) != stamps[path]
        assert changed_since(path, started)


@pytest.mark.parametrize("folder", [".", "shards"])
def test_index_chooses_the_weights(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir(exist_ok=True)
    for step in "12":
        (tmp_path / folder / f"{step}.safetensors").write_text(step)

    found = []
    for step in "12":
        write_index(tmp_path, f"{folder}/{step}.safetensors")
        found += checkpoint_digest(str(tmp_path)), source_stamp(str(tmp_path))
        clock_tick(tmp_path)
    (tmp_path / folder / "2.safetensors").write_text("3")
    found += checkpoint_digest(str(tmp_path)), source_stamp(str(tmp_path))
    assert len(set(found)) == 6


@pytest.mark.parametrize("index", ["{", "[]", "{}", '{"weight_map": {"a": 1}}', '{"weight_map": {"a": "gone"}}'])
def test_unusable_index_is_tolerated(root: Path, index: str) -> None:
    (root / "1/model/pytorch_model.bin.index.json").write_text(index)
    assert checkpoint_digest(str(root / "1/model"))


def test_other_activity_is_ignored(root: Path) -> None:
    path = str(root / "current/model")
    stamp, started = source_stamp(path), clock_tick(root)
    (root / "blob1").read_text()
    (root / "blob2").write_text("3")
    (root / "1" / "log").write_text("")
    (root / "3").mkdir()
    assert source_stamp(path) == stamp != ""
    assert not changed_since(path, started)


def test_name_that_is_not_a_local_path_has_no_stamp() -> None:
    assert source_stamp("org/model") == source_stamp("s3://bucket/model") == ""


SNAPSHOT = "/hub/models--org--m/snapshots/" + "ab" * 20


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("//a///b/././c/./", "/a/b/c"),
        (".//a/", "./a"),
        ("/.", "/"),
        (f"{SNAPSHOT}/.//", "org/m"),
        (f"{SNAPSHOT}/q4.gguf", "org/m/q4.gguf"),
        (SNAPSHOT.replace("org--", ""), "m"),
        *((path, path) for path in ("", "org/m", "/a/.b/c./..", "s3://a//b/", f"s3:/{SNAPSHOT}", f"{SNAPSHOT}/../x")),
        *((path, path) for path in (f"{SNAPSHOT}-tuned", "/hub/models--org--m/snapshots/latest")),
    ],
)
def test_canonical_name(path: str, name: str) -> None:
    assert canonical_name(path) == name


@pytest.mark.parametrize(
    ("path", "served_name", "name"),
    [
        ("/mnt/models", "chat", "/mnt/models#chat"),
        ("/mnt//models/", "org/chat", "/mnt/models#org/chat"),
        ("/mnt/models/", "/mnt/models/", "/mnt/models"),
        ("/mnt/models", None, "/mnt/models"),
        *((path, "chat", path) for path in ("/mnt/models/llama", "/mnt/models2", "mnt/models", "org/m")),
    ],
)
def test_served_name_counts_only_at_kserves_path(path: str, served_name: str | None, name: str) -> None:
    assert model_name(path, served_name) == name
