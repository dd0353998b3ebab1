"""Plants faults in a running engine. The file that KVTIER_TEST_FAULT names holds the name of the present one.

vLLM loads this module as `--worker-extension-cls planted_faults.Extension`, and SGLang as a plugin.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch

from kvtier._integration.blocks import Blocks, HostCopier

VARIABLE = "KVTIER_TEST_FAULT"
_real_load = HostCopier.load


def _fault() -> str:
    return Path(os.environ[VARIABLE]).read_text()


def _load(self: HostCopier, blocks: Blocks, ids: Any, addresses: Any, on_device: bool = False) -> None:
    """Copy the pages, but leave a layer as it was, or fill it with NaN."""
    last_layer = blocks.views[-1].numpy()[:, -1]
    before = last_layer[ids]
    _real_load(self, blocks, ids, addresses, on_device)

    is_state = len(ids) == 1  # a hit has one recurrent state, and several attention pages
    if _fault() == "stale layer" or (_fault() == "stale state" and is_state):
        last_layer[ids] = before
    elif _fault() == "nan":
        last_layer[ids] = 0xFF


def _add_noise(module: Any, _: Any, logits: Any) -> Any:
    """Make vLLM's results unrepeatable, as kernels with atomic sums do."""
    if type(module).__name__ == "LogitsProcessor" and _fault() == "noise":
        return logits + 1e-4 * torch.randn_like(logits)
    return None


def register() -> None:
    HostCopier.load = _load  # type: ignore[method-assign, assignment]
    torch.nn.modules.module.register_module_forward_hook(_add_noise)


def install_in_sglang(site: Path) -> None:
    """Make SGLang load the plugin if site is on its PYTHONPATH."""
    dist_info = site / "planted_faults-0.dist-info"
    dist_info.mkdir(parents=True)
    (dist_info / "METADATA").write_text("Name: planted_faults\nVersion: 0\n")
    (dist_info / "entry_points.txt").write_text("[sglang.srt.plugins]\nfaults = planted_faults:register\n")


def __getattr__(name: str) -> type:
    """Plant the faults in the process that asks for vLLM's extension, and not in the test's."""
    if name != "Extension":
        raise AttributeError(name)
    register()
    return type(name, (), {})
