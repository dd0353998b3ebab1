"""Maps SGLang's keys to block hashes, and fingerprints the weights and settings that keys omit."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import blake3
import psutil
import torch

from kvtier._integration.checkpoint import checkpoint_digest, file_stamps
from kvtier.errors import UnavailableError

log = logging.getLogger("kvtier")

# Settings and environment variables that may affect the KV cache. Matching too many only costs
# hits. quantization_param_path is excluded because the file's contents are hashed instead.
_SETTING_PATTERN = re.compile(
    "dtype|quant(?!ization_param_path)|layout|image|mm_process_config|override_args|interpolation"
)
_ENV_PATTERN = re.compile("SGLANG_.*(DTYPE|QUANT|LAYOUT|LAYER|KVCACHE|FP|INT4|IMAGE|RESIZE)|VIDEO_MAX_PIXELS$")
# The setting that names each checkpoint, and the one that names its revision.
_CHECKPOINTS = {
    "model_path": "revision",
    "speculative_draft_model_path": "speculative_draft_model_revision",
}

# Process-wide, so that a re-created backend does not find cleared pages again.
_clear_count = 0  # number of clear() calls
_updates_at_flush = 0  # number of weight updates at SGLang's last cache flush


def hash_keys(keys: Sequence[str]) -> list[bytes]:
    """Convert SGLang keys to block hashes, salted after any clear or weight update.

    Raises:
        UnavailableError: SGLang's cache may still hold pages from before a weight update.
    """
    updates = _weight_updates()
    if updates != _updates_at_flush:
        raise UnavailableError("SGLang has not flushed its cache since its weights were updated")
    salt = f"{_engine_id()} {_clear_count} {updates} ".encode() if _clear_count or updates else b""
    return [blake3.blake3(salt + key_hash).digest() if salt else key_hash for key_hash in map(_hash_key, keys)]


def track_flushes(pool: Any) -> None:
    """Wrap pool.clear to record the number of weight updates whenever SGLang flushes its cache."""
    clear = pool.clear
    if "clear" not in vars(pool):  # not wrapped yet

        def flush() -> None:
            global _updates_at_flush
            clear()
            _updates_at_flush = _weight_updates()

        pool.clear = flush


def _weight_updates() -> int:
    """Count the weight updates that SGLang logs: loads from disk and named versions."""
    overrides = _context().overrides_log()
    return sum("model_path" in fields or "weight_version" in fields for _, fields in overrides)


def _context() -> Any:
    # Imported late, so that check_interface reports its absence.
    from sglang.srt.runtime_context import get_context

    return get_context()


def _hash_key(key: str) -> bytes:
    """Return the 32 bytes of a hexadecimal key, or a hash of any other key."""
    try:
        raw = bytes.fromhex(key)
    except ValueError:
        raw = b""
    return raw if len(raw) == 32 else blake3.blake3(b"sglang key " + key.encode()).digest()


def clear() -> None:
    """Change this engine's hash salt, so that previously stored pages no longer match."""
    global _clear_count
    _clear_count += 1


@functools.cache
def _engine_id() -> str:
    """Return a random ID shared by all ranks, which read each other's pages under MLA."""
    candidate = os.urandom(16).hex()
    if not torch.distributed.is_available() or not torch.distributed.is_initialized():
        return candidate
    store = torch.distributed.distributed_c10d._get_default_store()
    return bytes(store.compare_set("kvtier/engine", "", candidate)).decode()


def engine_fingerprint(model_name: str) -> str:
    """Hash the engine's checkpoints, adapters and settings. Empty if only the model name is known."""
    try:
        args = _context().resolved_server_args_dict()
    except ValueError as e:  # not running inside an engine
        log.debug("settings of %s: %s", model_name, e)
        return checkpoint_digest(model_name)

    inputs: dict[str, Any] = {name: value for name, value in args.items() if _SETTING_PATTERN.search(name)}
    for path_setting, revision_setting in _CHECKPOINTS.items():
        inputs[path_setting] = _weights_digest(args[path_setting], args[revision_setting], args["download_dir"])

    inputs["scales"] = checkpoint_digest(args["quantization_param_path"] or "")
    inputs["random"] = args["load_format"] == "dummy"
    inputs["environment"] = {name: value for name, value in os.environ.items() if _ENV_PATTERN.match(name)}
    # SGLang's keys cover a startup adapter's name and path, but not its weights.
    adapters = args["lora_paths"] if args["enable_lora"] else None
    inputs["adapters"] = sorted(
        (adapter["lora_id"], _weights_digest(adapter["lora_path"])) for adapter in adapters or ()
    )

    # Some RoPE variants make the keys depend on the context length.
    config = Path(_resolve_path(args["model_path"], args["revision"], args["download_dir"]), "config.json")
    config_text = args["json_model_override_args"].encode() + (config.read_bytes() if config.is_file() else b"")
    if b"longrope" in config_text or b"dynamic" in config_text:
        inputs["context_length"] = args["context_length"]
    return blake3.blake3(json.dumps(inputs, sort_keys=True, default=str).encode()).hexdigest(16)


def _weights_digest(path: str | None, revision: str | None = None, cache_dir: str | None = None) -> str:
    """Hash a checkpoint. A remote one is identified by name and revision only."""
    if not path:
        return ""
    digest = checkpoint_digest(_resolve_path(path, revision, cache_dir)) or f"{path}@{revision}"
    # If a file changed after startup, the engine may have loaded the old version, so it must not
    # share pages. Files in the hub cache are immutable and are not checked.
    last_change_ns = max(file_stamps(path), default=(0,))[0]
    if last_change_ns / 1e9 <= psutil.Process().create_time():
        return digest
    log.warning("%s was modified after this engine started, so its pages are not shared with other engines", path)
    return f"{digest} {_engine_id()}"


def _resolve_path(path: str, revision: str | None, cache_dir: str | None) -> str:
    """Return a checkpoint's local path, looking in the hub cache if necessary."""
    if not os.path.exists(path):
        with contextlib.suppress(ImportError, OSError, ValueError):
            from huggingface_hub import snapshot_download

            return str(snapshot_download(path, revision=revision, cache_dir=cache_dir, local_files_only=True))
    return path
