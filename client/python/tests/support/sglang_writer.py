"""An SGLang plugin that changes the last rank's weights behind SGLang's back, on POST /slow_down."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def install(site: Path) -> None:
    """Make SGLang load the plugin if site is on its PYTHONPATH."""
    dist_info = site / "sglang_writer-0.dist-info"
    dist_info.mkdir(parents=True)
    (dist_info / "METADATA").write_text("Name: sglang_writer\nVersion: 0\n")
    (dist_info / "entry_points.txt").write_text("[sglang.srt.plugins]\nwriter = sglang_writer:register\n")


def register() -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register("sglang.srt.managers.scheduler.Scheduler.slow_down", _write, HookType.BEFORE)


def _write(scheduler: Any, _: Any) -> None:
    if scheduler.tp_group.is_last_rank:
        weight = next(p for name, p in scheduler.tp_worker.model_runner.model.named_parameters() if "o_proj" in name)
        weight.data.copy_(weight.roll(1, 0))
