"""Recognizes engines that keep data about cached tokens outside the pools that the adapters copy.

SGLang addresses such data by cache slot. A load fills the slot's pages, but leaves the rest as the slot's previous
prompt wrote it. SGLang guards HiCache against most of these cases, and often overlooks linkers. The tests' file
sglang_hicache_checks.txt records what we have concluded from each of those guards.
"""

from __future__ import annotations

from typing import Any

from kvtier.errors import IncompatibleError

# SGLang returns these outputs for cached tokens too. HiCache does not restore them either, and has no guard.
_OUTPUT_SETTINGS = ("enable_return_routed_experts", "enable_return_indexer_topk")
# SGLang lets these kernel packages refuse an engine that offloads its cache, but does not tell them of a linker.
_KERNEL_PACKAGE_SETTINGS = ("enable_nvidia_megakernel", "enable_amd_monokernel")


def check_outputs(args: dict[str, Any]) -> None:
    """Raise IncompatibleError if replies include data that no page holds. args are SGLang's resolved settings."""
    for name in _OUTPUT_SETTINGS:
        if args[name]:
            raise IncompatibleError(
                f"with {_flag(name)}, a hit would return another prompt's data, because neither kvtier nor HiCache "
                "stores it: remove that flag, or run without both"
            )


def check_model(server_args: Any, scheduler: Any) -> None:
    """Raise IncompatibleError if SGLang would not run this model with HiCache.

    Only a linker needs this. Under a storage backend, HiCache is on, so SGLang's own guards apply.
    """
    objection = _objection_of_model(server_args) or _other_objection(server_args.resolved_dict(), scheduler)
    if objection:
        raise IncompatibleError(f"this engine may keep state that kvtier does not copy: {objection}")


def _objection_of_model(server_args: Any) -> str:
    """Run SGLang's checks for the model as if HiCache were on, which also covers the models of later releases."""
    from sglang.srt.arg_groups.model_override_base import ResolvedView, model_config_of
    from sglang.srt.arg_groups.overrides import collect_model_override_declarations

    # Linkers support more kinds of decode context parallelism than HiCache does, and DevicePools checks those.
    with_hicache = {"enable_hierarchical_cache": True, "dcp_size": 1}

    # A check reads a setting either directly or from the latest override, so the view changes both.
    overrides = [*server_args._resolved_overrides, ("kvtier", with_hicache)]
    view = ResolvedView(server_args, with_hicache | {"_resolved_overrides": overrides})
    try:
        config = model_config_of(server_args).hf_config
        collect_model_override_declarations(config.architectures[0], view, config)
    except Exception as e:  # any error counts, because an unrelated one may hide the objection to HiCache
        return f"SGLang refuses HiCache for its model ({e!r})"
    return ""


def _other_objection(args: dict[str, Any], scheduler: Any) -> str:
    """Repeat the guards that SGLang has elsewhere, and that cannot be run a second time."""
    from sglang.srt.mem_cache.platform_kv_cache_dtype import registered_kv_cache_storage_dtype

    if args["dllm_algorithm"]:
        return "SGLang turns HiCache off for diffusion models"
    if type(scheduler.draft_worker).__name__.startswith("DMTP"):
        return "SGLang refuses HiCache with a DMTP draft"
    if registered_kv_cache_storage_dtype(args["kv_cache_dtype"]) is not None:
        return "SGLang refuses HiCache with a platform's own --kv-cache-dtype"
    for name in _KERNEL_PACKAGE_SETTINGS:
        if args[name]:
            return f"the kernels of {_flag(name)} are not told of a linker; try the storage backend"
    return ""


def _flag(setting: str) -> str:
    return "--" + setting.replace("_", "-")
