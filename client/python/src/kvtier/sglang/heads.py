"""Counts the ranks that hold the same KV head, so that it is stored once.

With fewer heads than ranks, SGLang's QKVParallelLinear gives consecutive ranks the same head. But a
model may arrange its heads differently, and one rank would then load another's. So a head counts as
replicated only in the architectures listed here, whose source in SGLang has been read.
"""

from __future__ import annotations

from typing import Any

from kvtier.sglang import weights

_TEXT_FAMILIES = (
    *("Llama", "Llama4", "Mistral", "Mixtral", "GptOss", "Gemma2", "Gemma3", "Gemma4", "Glm4", "Glm4Moe"),
    *("Qwen2", "Qwen2Moe", "Qwen3", "Qwen3Moe", "Qwen3Next", "Qwen3_5", "Qwen3_5Moe", "MiniMaxM2", "MiniMaxM3Sparse"),
)
_MULTIMODAL_FAMILIES = (
    *("Llama4", "Gemma3", "Gemma4", "Glm4vMoe", "MiniMaxM3Sparse"),
    *("Qwen2_5_VL", "Qwen3VL", "Qwen3VLMoe", "Qwen3_5", "Qwen3_5Moe"),
)
_REPLICATING_MODELS = {
    *(f"{family}ForCausalLM" for family in _TEXT_FAMILIES),
    *(f"{family}ForConditionalGeneration" for family in _MULTIMODAL_FAMILIES),
    # Drafts.
    *("LlamaForCausalLMEagle", "LlamaForCausalLMEagle3", "Qwen2ForCausalLMEagle", "DFlashDraftModel"),
    *("Qwen3MoeForCausalLMMTP", "Qwen3NextForCausalLMMTP", "Qwen3_5ForCausalLMMTP", "Glm4MoeForCausalLMNextN"),
}


class HeadReplicas:
    """Each method returns how many consecutive ranks are known to hold the same bytes in a pool of one head."""

    def __init__(self, server_args: Any, ranks: int) -> None:
        """Take SGLang's arguments, and the size of the group that divides the heads."""
        self._server_args = server_args
        self._ranks = ranks

    def of_full_layers(self) -> int:
        model = self._target()
        return self._count(model, model.get_total_num_kv_heads()) if model else 1

    def of_window_layers(self) -> int:
        model = self._target()
        return self._count(model, model.get_swa_num_kv_heads(1)) if model else 1

    def of_all_layers(self) -> int:
        """Count them in a pool that holds layers with and without a window."""
        model = self._target()
        if model and model.hf_config.architectures[0].startswith("Gemma4"):
            return 1  # its two kinds of layers have different numbers of heads
        return self.of_full_layers()

    def of_indexer(self) -> int:
        """Count them in MiniMax-M3's indexer, which has one KV head whatever the model has."""
        model = self._target()
        return self._count(model, 1) if model else 1

    def of_draft(self, pool: Any) -> int:
        worker = getattr(weights.scheduler(), "draft_worker", None)
        if worker is None or not self._may_replicate():
            return 1
        for runner in worker._draft_model_runners():
            if runner.token_to_kv_pool is pool:
                return self._count(runner.model_config, runner.model_config.get_total_num_kv_heads())
        return 1

    def _target(self) -> Any:
        """Return the ModelConfig of the target model, or None if the engine's settings rule out replicas."""
        from sglang.srt.arg_groups.model_override_base import model_config_of

        return model_config_of(self._server_args) if self._may_replicate() else None

    def _may_replicate(self) -> bool:
        from sglang.srt.runtime_context import get_context

        args = get_context().resolved_server_args_dict()
        pads_heads = args["device"] != "cuda"  # on a CPU, SGLang adds empty heads instead of replicating
        has_rank_scales = bool(args["quantization_param_path"])
        has_other_code = args["model_impl"] == "transformers"
        return self._ranks > 1 and not (pads_heads or has_rank_scales or has_other_code)

    def _count(self, model: Any, heads: int) -> int:
        is_listed = model.hf_config.architectures[0] in _REPLICATING_MODELS
        return self._ranks // int(heads) if is_listed and self._ranks % heads == 0 else 1
