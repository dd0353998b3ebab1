"""Tests that adding kvtier as a cache opens none of vLLM's inputs for trusted callers."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import transformers as hf
from vllm.config import ECTransferConfig, KVTransferConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.renderers import online_renderer

KVTIER = {"kv_connector": "KvtierConnector", "kv_connector_module_path": "kvtier.vllm", "kv_role": "kv_both"}
TIER = KVTIER | {"kv_connector": "OffloadingConnector", "kv_connector_module_path": "kvtier.vllm_tier"}
OTHER = {"kv_connector": "ExampleConnector", "kv_role": "kv_both"}


def multi(*connectors: dict[str, Any]) -> dict[str, Any]:
    return OTHER | {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": list(connectors)}}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("model")
    text = hf.OPTConfig(architectures=["OPTForCausalLM"]).to_dict()

    # Unlike most vision models, this one can be inspected without torchvision.
    hf.Blip2Config(text_config=text, architectures=["Blip2ForConditionalGeneration"]).save_pretrained(path)
    return str(path)


def accepted(model: str, transfer: dict[str, Any] | None, **options: Any) -> tuple[bool, bool, bool]:
    """Return whether an engine accepts embeddings, embeddings without a tensor, and token IDs for a chat."""
    connector = KVTransferConfig(**transfer) if transfer else None
    args = EngineArgs(model, skip_tokenizer_init=True, enforce_eager=True, kv_transfer_config=connector, **options)
    config = args.create_engine_config()
    assert (config.kv_transfer_config is None) == (transfer is None)

    # Older releases accept token IDs with or without a connector.
    takes_ids = True
    if hasattr(online_renderer, "_OFFLOAD_ONLY_CONNECTORS"):
        request = SimpleNamespace(kv_transfer_params={"prompt_token_ids": [1]})
        renderer = SimpleNamespace(config=config, validate_token_ids=lambda *_, **__: None)
        takes_ids = online_renderer._reused_prompt_token_ids(request, renderer) is not None
    media = config.model_config.multimodal_config
    return media.enable_mm_embeds, media.allow_missing_mm_embeddings, takes_ids


@pytest.mark.parametrize("enable", [False, True])
@pytest.mark.parametrize("transfer", [KVTIER, TIER, multi(KVTIER)])
def test_cache_opens_nothing(model: str, transfer: dict[str, Any], enable: bool) -> None:
    assert accepted(model, transfer, enable_mm_embeds=enable) == accepted(model, None, enable_mm_embeds=enable)


@pytest.mark.parametrize("transfer", [KVTIER | {"kv_role": "kv_consumer"}, OTHER, multi(KVTIER, OTHER)])
def test_decode_instance_keeps_its_inputs(model: str, transfer: dict[str, Any]) -> None:
    assert all(accepted(model, transfer))


def test_encoder_connector_keeps_its_inputs(model: str) -> None:
    encoder = ECTransferConfig(ec_connector="ECExampleConnector", ec_role="ec_consumer")
    assert accepted(model, KVTIER, ec_transfer_config=encoder)[:2] == (True, True)
