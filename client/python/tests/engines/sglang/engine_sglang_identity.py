"""Tests which SGLang engines share pages, and which get no cache, with SGLang's real arguments and scheduler."""

from __future__ import annotations

import sglang_engine  # isort: split

import logging
import os
import shlex
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import sglang
import sglang_recipes as recipes
import torch
from launcher import BINARY, Node
from model_shapes import LLAMA, dimensions
from sglang.srt.arg_groups.model_override_base import register_model_override, resolving_view
from sglang_engine import Engine, checkpoint, forked, in_parent, linker_flags, on_ranks, storage_flags

from kvtier.sglang import keys
from kvtier.sglang.release import disabled_gauge

STEP5 = dimensions("Step5ForCausalLM", "step5", 2, 16, 1, 192, 512, num_attention_groups=1, sliding_window=512)
STEP5["layer_types"] = ["sliding_attention", "full_attention"]
STEP5["sparse_config"] = {
    "proxy_dim": 256,
    "topk": 512,
    "num_provider_groups": 1,
    "region_block_size": 8,
    "sparse_indexer_num_heads": 4,
    "sparse_indexer_rope_dim": 32,
    "sparse_indexer_num_k_heads": 1,
}
MODELS = {
    "llama": recipes.with_layers(LLAMA, 1),
    "glm": recipes.with_layers(recipes.GLM, 4),
    "qwen": recipes.with_layers(recipes.QWEN_27B, 4),
    "step5": STEP5,
}
SMALL = "--max-total-tokens 8192 --context-length 2048 --max-running-requests 4 --max-mamba-cache-size 40"
LINKER = ["--enable-unified-cache-external-linker", "--unified-cache-external-linker-backend", "dynamic"]
LINKER += linker_flags()
STORAGE = ["--enable-hierarchical-cache", "--hicache-ratio", "1.1", *storage_flags()]

PROMPT = list(range(100, 366))
MISS, HIT = len(PROMPT), len(PROMPT) - 256  # computed tokens


@pytest.fixture
def node() -> Iterator[Node]:
    with sglang_engine.node(BINARY, ram="512MiB", staging="256MiB") as started:
        yield started


def apply(options: str) -> list[str]:
    """Apply the leading NAME=VALUE words to this process, and return the flags that follow them."""
    words = shlex.split(options)
    while words and not words[0].startswith("--"):
        name, _, value = words.pop(0).partition("=")
        if name == "release":
            sglang.__version__ = value
        else:
            os.environ[name] = value
    return words


def start(node: Node, model: str, options: str = "", adapter: list[str] = LINKER) -> Engine:
    path = checkpoint(node.directory / model, MODELS[model])
    page_size = [] if model == "step5" else ["--page-size", "64"]
    return Engine(path, [*SMALL.split(), *page_size, *adapter, *apply(options)])


def prefill(*arguments: Any) -> int:
    """Return the tokens that a new engine computes, once it has saved them."""
    engine = start(*arguments)
    computed = engine.prefill(PROMPT)
    engine.flush()
    return computed


# Settings.


def identify(path: str, options: str = "", gpu: str = "") -> keys.Engine:
    """Resolve SGLang's arguments without starting an engine. gpu is the target of an AMD GPU."""
    sglang_engine._replace_model()
    args = sglang_engine.prepare_server_args(["--model-path", path, "--skip-tokenizer-init", *apply(options)])
    args.resolve_once()
    sglang_engine.scheduler.publish(args, role="tokenizer")
    if gpu:
        torch.version.hip = "7.0"
        torch.cuda.get_device_properties = lambda _: SimpleNamespace(gcnArchName=gpu)
    return keys.identify("")


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return checkpoint(tmp_path_factory.mktemp("models") / "llama", recipes.with_layers(LLAMA, 4))


@pytest.fixture(scope="module")
def default(llama: str) -> keys.Engine:
    return forked(identify, llama)


def test_default_engine_has_no_settings(default: keys.Engine) -> None:
    assert default.setting_digests == {}
    assert "settings" not in default.revision, "default settings must not change the namespace"


SEPARATING = {
    "training_free_loop": """--training-free-loop '{"start":1,"end":2}'""",
    "forward_hooks": """--forward-hooks '[{"target_modules":["model.layers.0"],"hook_factory":"steer:make"}]'""",
    "model_impl": "--model-impl transformers",
    "enable_dsa_fused_indexer": "--no-enable-dsa-fused-indexer",
    "ep_dispatch_algorithm": "--ep-dispatch-algorithm fake",
    "attention_backend": "--attention-backend torch_native",
    "sglang_version": "release=1.0.2",
    "SGLANG_SIMULATE_UNIFORM_EXPERTS": "SGLANG_SIMULATE_UNIFORM_EXPERTS=1",
    "SGLANG_SIMULATE_ACC_LEN": "SGLANG_SIMULATE_ACC_LEN=2.5",
    # SGLang reads these without declaring them.
    "SGLANG_USE_FIA_NZ": "SGLANG_USE_FIA_NZ=1",
    "AITER_FORCE_A8W4": "AITER_FORCE_A8W4=1",
    # This is the declared default, but SGLang asks whether the variable is set.
    "SGLANG_OPT_USE_TILELANG_MHC_POST": "SGLANG_OPT_USE_TILELANG_MHC_POST=1",
    # These are part of the fingerprint.
    "image_processor_backend": "--image-processor-backend pil",
    "SGLANG_FP8_IGNORED_LAYERS": "SGLANG_FP8_IGNORED_LAYERS=a",
}


@pytest.mark.parametrize("name", SEPARATING)
def test_setting_separates_engines_unless_declared_harmless(llama: str, default: keys.Engine, name: str) -> None:
    other = forked(identify, llama, SEPARATING[name])
    assert other.revision != default.revision
    assert list(other.setting_digests) == [name]
    assert forked(identify, llama, f"KVTIER_HARMLESS_SETTINGS=a,{name} {SEPARATING[name]}") == default


SHARING = {
    "replica": "--port 31000 --host 10.0.0.2 --base-gpu-id 4 --random-seed 7 --api-key secret --nccl-port 99",
    "rank": "RANK=1 LOCAL_RANK=1 SGLANG_DP_RANK=3 --tp 2 --nnodes 2 --node-rank 1 --dist-init-addr 10.0.0.1:5000",
    "tuning": "--mem-fraction-static 0.7 --chunked-prefill-size 4096 --ep-dispatch-algorithm dynamic --enable-metrics",
    "prefill": "SGLANG_DISAGGREGATION_QUEUE_SIZE=9 --disaggregation-mode prefill --disaggregation-bootstrap-port 9",
    "decode": "--disaggregation-mode decode --disaggregation-transfer-backend nixl "
    "--disaggregation-decode-enable-radix-cache",
    "host": "SGLANG_RUN_ID=a SGLANG_HOST_IP=10.0.0.2 HOSTNAME=b NCCL_NVLS_ENABLE=1 SGLANG_ADMIN_API_KEY=secret",
    "kubernetes": "SGLANG_SERVICE_HOST=10.0.0.9 SGLANG_ROUTER_PORT=tcp://10.0.0.9:80 SGLANG_POD=a POD_NAME=a",
    "defaults": "SGLANG_SIMULATE_UNIFORM_EXPERTS=false --model-impl auto",
}


@pytest.mark.parametrize("case", SHARING)
def test_harmless_settings_do_not_separate_engines(llama: str, default: keys.Engine, case: str) -> None:
    assert forked(identify, llama, SHARING[case]) == default


def test_architectures_of_amd_gpus_are_separate(llama: str) -> None:
    first, same, other = (forked(identify, llama, "", gpu) for gpu in ("gfx942:xnack-", "gfx942:xnack+", "gfx950"))
    assert first == same
    assert first.revision != other.revision


@pytest.mark.parametrize("adapter", [LINKER, STORAGE], ids=["linker", "storage"])
def test_rotated_index_keys_are_a_miss(node: Node, adapter: list[str]) -> None:
    rotated = "SGLANG_DISABLE_DSA_INDEXER_FUSION=1"
    computed = [forked(prefill, node, "glm", options, adapter) for options in (rotated, "", f"{rotated} --port 31000")]
    assert computed == [MISS, MISS, HIT]


def test_ranks_with_a_setting_share_after_a_restart(node: Node) -> None:
    options = "SGLANG_USE_FIA_NZ=0 --tp 2 --attention-backend triton"
    assert [on_ranks(2, prefill, node, "llama", options) for _ in range(2)] == [[MISS, MISS], [HIT, HIT]]


def test_status_names_only_the_setting_that_differs(node: Node) -> None:
    def serve(options: str) -> Any:
        engine = start(node, "llama", f"--attention-backend triton {options}")
        engine.prefill(PROMPT)
        return in_parent("next")

    def start_second() -> Any:
        return forked(serve, "--weight-version hunter2", actions={"next": node.status})

    status = forked(serve, "", actions={"next": start_second})
    assert "they differ in the settings weight_version;" in status
    assert "hunter2" not in status


# State that no page holds.


def refuse_hicache(args: Any, _: Any) -> dict[str, Any]:
    assert not resolving_view(args).enable_hierarchical_cache, "no HiCache"
    return {}


def refuse_given_hicache(args: Any, _: Any) -> dict[str, Any]:
    assert not args.enable_hierarchical_cache, "no HiCache"
    return {}


def refuse_a_second_run(args: Any, config: Any) -> dict[str, Any]:
    """Reject the value that this check declares itself, before it looks at HiCache."""
    assert resolving_view(args).attention_backend is None, "the model chooses its backend"
    return refuse_hicache(args, config) | {"attention_backend": "triton"}


@pytest.mark.parametrize(
    ("model", "flags", "future_check", "reason"),
    [
        ("step5", "", None, "Step5 does not support --enable-hierarchical-cache"),
        ("glm", "--enable-return-routed-experts", None, "--enable-return-routed-experts"),
        ("glm", "--enable-return-indexer-topk", None, "--enable-return-indexer-topk"),
        ("qwen", "--attention-backend triton --enable-return-indexer-topk", None, "--enable-return-indexer-topk"),
        ("llama", "", refuse_hicache, "no HiCache"),
        ("llama", "", refuse_given_hicache, "no HiCache"),
        ("llama", "", refuse_a_second_run, "the model chooses its backend"),
    ],
)
def test_engine_with_side_state_serves_without_the_cache(
    node: Node, model: str, flags: str, future_check: Callable[..., Any] | None, reason: str
) -> None:
    def scenario() -> None:
        if future_check:
            register_model_override("LlamaForCausalLM")(future_check)
        with mock.patch.object(logging.getLogger("kvtier"), "error") as error:
            engine = start(node, model, flags)

        # SGLang's own cache still hits, but nothing survives a flush.
        assert [engine.prefill(PROMPT), engine.prefill(PROMPT)] == [MISS, HIT]
        engine.flush()
        assert engine.prefill(PROMPT) == MISS

        ((message, logged_reason),) = (call.args for call in error.call_args_list)
        assert "WITHOUT the cache" in message
        assert reason in logged_reason
        assert disabled_gauge().collect()[0].samples[0].value == 1

    forked(scenario)


@pytest.mark.parametrize("flag", ["--enable-return-routed-experts", "--enable-return-indexer-topk"])
def test_storage_backend_refuses_to_start_with_side_state(node: Node, flag: str) -> None:
    with pytest.raises(AssertionError, match=f"with {flag}, a hit would return another prompt's data"):
        forked(prefill, node, "glm", flag, STORAGE)
