"""Names a checkpoint, and fingerprints it by sampling every tensor in its files.

A retrained model often keeps its name or path, and merging an adapter changes only some tensors, so
each tensor is sampled. A change to just a few embedding rows can go undetected.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from typing import Any

import blake3

from kvtier.types import MAX_ALIAS_BYTES, MAX_ALIASES

log = logging.getLogger("kvtier")

_WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
# These choose the weight files that a loader reads, which may be in subdirectories.
_INDEX_FILES = ("model.safetensors.index.json", "consolidated.safetensors.index.json", "pytorch_model.bin.index.json")
_CONFIG_FILES = (
    *("config.json", "adapter_config.json", *_INDEX_FILES),
    # These affect image embeddings.
    *("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"),
)
_SAMPLE_BYTES = 4096
_MAX_SAMPLES = 4096  # per checkpoint, but at least one per tensor or unindexed file
_MAX_SAMPLES_PER_TENSOR = 8
_MAX_HEADER_BYTES = 100 << 20  # the safetensors limit
_MAX_NAMES_BYTES = 1024  # of all aliases, so that they fit in an engine's registration for routing
_READERS = 8  # parallel readers hide the latency of network filesystems
_MAX_SYMLINKS = 40  # that Linux follows in one path
_SHARED_PATH = "/mnt/models"  # where KServe puts every model; the node knows it too
_PROCESS_ROOT = re.compile(r"/proc/\d+(/task/\d+)?/root")
# A snapshot in the hub's cache, or a file or directory inside one.
_SNAPSHOT = re.compile(
    r"(?P<repository>(.*/)?models--(?P<name>[^/]+))/snapshots/(?P<commit>[0-9a-f]{40})(?P<rest>/.*)?"
)


@dataclass(frozen=True)
class _TensorIndex:
    """A file's header and tensor byte ranges. Files that are not safetensors are split into equal ranges."""

    header: bytes
    tensors: list[tuple[int, int]]


def canonical_name(path: str) -> str:
    """Return the name of a checkpoint in namespaces, which does not depend on how its path is spelled.

    A hub snapshot gets its hub name, so the caller must also record its `snapshot_commit`. Symlinks,
    ".." and relative paths are not resolved, because they may lead elsewhere on another machine.
    """
    snapshot = _match_snapshot(path)
    return snapshot["name"].replace("--", "/") + (snapshot["rest"] or "") if snapshot else _tidy(path)


def model_name(path: str, served_name: str | None) -> str:
    """Return a model's name in namespaces: its `canonical_name`, and at KServe's path also its first served name."""
    name = canonical_name(path)
    if name != _SHARED_PATH or not served_name:
        return name

    is_default = canonical_name(served_name) == name  # an engine serves a model under its path unless told otherwise
    return name if is_default else f"{name}#{served_name}"


def served_part(name: str) -> str:
    """Return the served name in a result of `model_name`, or "" if it has none."""
    path, _, served_name = name.partition("#")
    return served_name if path == _SHARED_PATH else ""


def snapshot_commit(path: str, revision: str | None = None) -> str:
    """Return the commit of a hub snapshot, or "" for any other path.

    Args:
        revision: The engine's setting. It is appended unless it names that commit, as it does when an
            offline engine has replaced a hub name with the path.
    """
    if (snapshot := _match_snapshot(path)) is None:
        return ""
    commit = snapshot["commit"]
    with contextlib.suppress(OSError, ValueError):
        if revision and Path(snapshot["repository"], "refs", revision).read_text().strip() == commit:
            return commit
    return f"{commit}+{revision}" if revision and revision != commit else commit


def is_hub_content(path: str) -> bool:
    """Return whether a path is a hub snapshot whose files are as downloaded, so that its commit identifies them.

    config.json is exempt, because the caller hashes the config that the engine has loaded.
    """
    if (snapshot := _match_snapshot(path)) is None:
        return False
    root, blobs = Path(path).expanduser(), Path(snapshot["repository"], "blobs").expanduser().resolve()
    configs = [root / name for name in _CONFIG_FILES if name != "config.json" and (root / name).is_file()]
    return all(_is_untouched_link(file, blobs) for file in (*_weight_files(root), *configs))


def _is_untouched_link(file: Path, blobs: Path) -> bool:
    """Return whether file links to an entry of blobs that has not changed since the link was made."""
    # Follow only one link, because the entry may itself link to a store that repositories share.
    if not file.is_symlink() or (file.parent / file.readlink()).parent.resolve() != blobs:
        return False

    # Neither time is enough: `cp -p` sets an old mtime on the blob, and `chown -R` a new ctime on the link.
    link, blob = file.lstat(), file.stat()
    return blob.st_mtime_ns <= link.st_mtime_ns and blob.st_ctime_ns <= link.st_ctime_ns


def _match_snapshot(path: str) -> re.Match[str] | None:
    is_direct = "://" not in path and ".." not in path.rpartition("/snapshots/")[2].split("/")
    return _SNAPSHOT.fullmatch(_tidy(path)) if is_direct else None


def _tidy(path: str) -> str:
    """Remove trailing and doubled slashes and "/./" from a local path. They are significant in a URL."""
    if "://" in path or not path:
        return path
    return re.sub(r"/\.?(?=/|$)", "", path) or "/"


def canonicalize_config(config: dict[str, Any], path: str) -> None:
    """Replace a checkpoint's path with its `canonical_name` wherever the nested sections of its config repeat it."""
    if config.get("_name_or_path") == path:
        config["_name_or_path"] = canonical_name(path)
    for section in config.values():
        if isinstance(section, dict):
            canonicalize_config(section, path)


def model_aliases(model: str, *names: str | None) -> tuple[str, ...]:
    """Return the other names by which users know a model, within the node's limits.

    Args:
        model: The checkpoint's name or path. An offline engine replaces a hub name with the path of
            its snapshot in the hub's cache, from which the name is recovered.
        names: Such as the served names. Empty ones are ignored.
    """
    snapshot = re.search(r"/models--([^/]+)/snapshots/[^/]+/?$", model)
    hub_name = snapshot[1].replace("--", "/") if snapshot else None
    shared_path = _SHARED_PATH if served_part(model) else None
    wanted = [name for name in dict.fromkeys((hub_name, shared_path, *names)) if name and name != model]
    aliases: list[str] = []
    for name in wanted:
        fits = (
            len(aliases) < MAX_ALIASES and len("".join([*aliases, name]).encode(errors="replace")) <= _MAX_NAMES_BYTES
        )
        if fits and name.isprintable() and len(name.encode()) <= MAX_ALIAS_BYTES:
            aliases.append(name)
    if dropped := [name for name in wanted if name not in aliases]:
        log.warning("model %s has too many or too long names; commands and routers do not know %s", model, dropped)
    return tuple(aliases)


def media_suffix(config_json: str) -> str:
    """Return what tells the node, after a hash algorithm's name, which of a model's tokens stand for media."""
    pattern = r'"(?:image|video|audio|media_placeholder|img_context)_token_(?:id|index)":\s*(\d+)'
    tokens = sorted(set(map(int, re.findall(pattern, config_json))))
    return f"/media={','.join(map(str, tokens))}" if tokens else ""


def checkpoint_digest(path: str) -> str:
    """Hash the config and sampled weights of a local file or directory. Returns "" without weight files."""
    root = Path(path).expanduser()
    files = _weight_files(root)
    if not files:
        return ""

    digest = blake3.blake3()
    for name in _CONFIG_FILES:
        config = root / name
        if config.is_file():
            digest.update(config.read_bytes())

    # Spread the sample budget over all tensors. A file without a safetensors header is split into
    # equal ranges, each of which counts as a tensor.
    parsed = [_read_index(file) for file in files]
    ranges_per_file = max(_MAX_SAMPLES // max(parsed.count(None), 1), 1)
    indexes = [index or _uniform_index(file, ranges_per_file) for file, index in zip(files, parsed, strict=True)]
    tensor_count = max(sum(len(index.tensors) for index in indexes), 1)
    samples_per_tensor = min(max(_MAX_SAMPLES // tensor_count, 1), _MAX_SAMPLES_PER_TENSOR)
    with ThreadPoolExecutor(_READERS) as readers:
        for file_digest in readers.map(_digest_file, files, indexes, repeat(samples_per_tensor)):
            digest.update(file_digest)
    return digest.hexdigest(16)


def file_stamps(path: str) -> tuple[tuple[int, str, int, int], ...]:
    """Return (ctime, name, inode, size) for each weight file, to detect changes cheaply."""
    stats = [(file.name, file.stat()) for file in _weight_files(Path(path).expanduser())]
    return tuple((stat.st_ctime_ns, name, stat.st_ino, stat.st_size) for name, stat in stats)


def source_stamp(path: str) -> str:
    """Describe what a loader would now read at a local path. Returns "" without weight files.

    Take a stamp before the engine loads the checkpoint, and another after `checkpoint_digest`. If they
    are equal, the digest describes what was loaded. No clock is involved, so this also detects a
    symlink that moves to older files, or that moves and moves back.
    """
    root = Path(path).expanduser().absolute()
    try:
        if not _weight_files(root):
            return ""
        stats = [(str(entry), entry.lstat()) for entry in _source_entries(root)]
    except OSError:  # the files are changing right now
        return os.urandom(16).hex()
    stamps = [(name, stat.st_ino, stat.st_size, stat.st_ctime_ns) for name, stat in stats]
    return blake3.blake3(repr(stamps).encode()).hexdigest(16)


def changed_since(path: str, seconds: float) -> bool:
    """Return whether a local checkpoint was written, replaced or removed after a Unix time.

    This serves a caller that cannot take a `source_stamp` in time. It trusts the filesystem's clock.
    """
    root = Path(path).expanduser().absolute()
    try:
        resolved, _ = _resolve(root)
        entries = _source_entries(root)
        stats = [resolved.stat(), *(entry.lstat() for entry in entries)]
        if any(stat.st_ctime > seconds for stat in stats):
            return True
        parents = {parent for entry in (resolved, *entries) for parent in entry.parents}
        return any(_was_renamed(parent, seconds) for parent in parents)
    except OSError:
        return True


def _was_renamed(directory: Path, seconds: float) -> bool:
    """Tell a rename from a new entry, which is common higher up and also sets the modification time."""
    stat = directory.lstat()
    return stat.st_ctime_ns != stat.st_mtime_ns and min(stat.st_ctime, directory.parent.stat().st_mtime) > seconds


def _source_entries(root: Path) -> list[Path]:
    """Return a checkpoint's files, and the symlinks that lead to them."""
    files = [*_weight_files(root), *(root / name for name in _CONFIG_FILES if (root / name).is_file())]
    entries: set[Path] = set()
    for file in files:
        resolved, links = _resolve(file)
        entries.update((resolved, *links))
    return sorted(entries)


def _resolve(path: Path) -> tuple[Path, list[Path]]:
    """Return an absolute path without its symlinks, and the symlinks that were followed.

    Unlike `Path.resolve`, this keeps /proc/PID/root. That link reads as "/", but the kernel follows it
    into the other process's container, where KServe keeps an OCI model.
    """
    resolved, remaining = Path("/"), list(path.parts)
    links: list[Path] = []
    while remaining:
        entry = resolved / remaining.pop(0)
        if entry.name == "..":
            is_root = _PROCESS_ROOT.fullmatch(str(resolved))
            resolved = resolved if is_root else resolved.parent
        elif _PROCESS_ROOT.fullmatch(str(entry)) or not entry.is_symlink():
            resolved = entry
        elif len(links) == _MAX_SYMLINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
        else:
            links.append(entry)
            remaining = [*entry.readlink().parts, *remaining]
    return resolved, links


def _weight_files(root: Path) -> list[Path]:
    if not root.is_dir():
        return [root] if root.is_file() else []

    files = {file for file in root.iterdir() if file.suffix in _WEIGHT_SUFFIXES}
    for name in _INDEX_FILES:
        # A loader cannot have used an index that is missing or malformed.
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError, AttributeError):
            shards = set(json.loads((root / name).read_bytes())["weight_map"].values())
            files |= {root / shard for shard in shards}
    return sorted(file for file in files if file.is_file())


def _read_index(file: Path) -> _TensorIndex | None:
    """Parse a safetensors header. Returns None for other formats and for a malformed header."""
    if file.suffix == ".safetensors":
        with file.open("rb") as weights, contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
            # The file holds an 8-byte header length, the JSON header, and then the tensor data.
            header_bytes = int.from_bytes(weights.read(8), "little")
            header = weights.read(min(header_bytes, _MAX_HEADER_BYTES))
            ranges = [entry["data_offsets"] for name, entry in json.loads(header).items() if name != "__metadata__"]
            return _TensorIndex(
                header, [(8 + header_bytes + begin, 8 + header_bytes + end) for begin, end in sorted(ranges)]
            )
    return None


def _uniform_index(file: Path, limit: int) -> _TensorIndex:
    """Split a file into at most limit ranges of equal size."""
    size = file.stat().st_size
    step = max(-(-size // limit), _SAMPLE_BYTES)
    return _TensorIndex(b"", [(begin, min(begin + step, size)) for begin in range(0, size, step)])


def _digest_file(file: Path, index: _TensorIndex, samples: int) -> bytes:
    """Hash a file's name, size and header, and evenly spaced samples of each tensor."""
    digest = blake3.blake3(f"{file.name} {file.stat().st_size} ".encode() + index.header)
    with file.open("rb", buffering=0) as weights:
        for begin, end in index.tensors:
            last_offset = max(end - _SAMPLE_BYTES, begin)
            for offset in sorted(
                {begin + (last_offset - begin) * (2 * i + 1) // (2 * samples) for i in range(samples)}
            ):
                digest.update(os.pread(weights.fileno(), min(_SAMPLE_BYTES, end - offset), offset))
    return digest.digest()
