"""Tests kvtier.transformers with models and modes in which a prefix's keys depend on more than tokens."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import engine_models as models
import pytest
import torch
import transformers as hf
from conftest import local_client
from launcher import Node

import kvtier
from kvtier.transformers import PrefixCache

BLOCK = 16
SMALL = {**models.COMMON, **models.ATTENTION, "num_key_value_heads": 2, "num_hidden_layers": 2}


@pytest.fixture
def client(shared_node: Node) -> Iterator[kvtier.Client]:
    with local_client(shared_node) as connected:
        yield connected


def build_seeded(build: Any, seed: int = 0) -> Any:
    """Build a model in eval mode, with weights determined by seed."""
    torch.manual_seed(seed)
    return build().eval()


@pytest.mark.parametrize(
    ("overrides", "hit"),
    [
        ({"use_cache": True}, 64),
        ({"prefill_chunk_size": 24}, 0),
        ({"eos_token_id": torch.tensor([510, 511]), "pad_token_id": 511, "attention_mask": None}, 64),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_generation_settings(client: kvtier.Client, overrides: dict[str, Any], hit: int) -> None:
    model = models.make("gqa", seed=200)
    ids = models.prompt(70, seed=200) % 510
    prefixes = PrefixCache(client, model, block_tokens=BLOCK, salt=repr(overrides).encode())
    options = {**models.options(8), **overrides}
    want = model.generate(ids, **options)
    assert torch.equal(prefixes.generate(ids, **options), want)
    assert torch.equal(prefixes.generate(inputs=ids, **options), want)
    assert torch.equal(prefixes.generate(input_ids=ids, **options), want)
    assert (prefixes.stats.restored_tokens, prefixes.stats.failed_saves) == (2 * hit, 0)


def qwen2_vl() -> Any:
    text = {**SMALL, "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 6, 6]}}
    vision = {"depth": 1, "embed_dim": 32, "hidden_size": 256, "num_heads": 2}
    ids = {"image_token_id": 508, "video_token_id": 509, "vision_start_token_id": 510, "vision_end_token_id": 511}
    return hf.Qwen2VLForConditionalGeneration(hf.Qwen2VLConfig(text_config=text, vision_config=vision, **ids))


def test_rope_deltas_of_previous_request_are_reset(client: kvtier.Client) -> None:
    model = build_seeded(qwen2_vl)
    ids = models.prompt(70, seed=210) % 500
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    want = models.greedy(model, ids)
    image_prompt = torch.tensor([[7, 510, *[508] * 16, 511, 8]])
    image = {
        "pixel_values": torch.randn(64, 3 * 2 * 14 * 14),
        "image_grid_thw": torch.tensor([[1, 8, 8]]),
        "mm_token_type_ids": (image_prompt == 508).long(),
    }

    for restored in (0, 64):
        prefixes.generate(image_prompt, **image, **models.options(4))
        assert model.model.rope_deltas.item() < 0
        assert torch.equal(prefixes.generate(ids, **models.options()), want)
        assert prefixes.stats.restored_tokens == restored
    assert prefixes.stats.bypassed == 2


def paligemma() -> Any:
    vision = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = hf.PaliGemmaConfig(
        text_config={"model_type": "gemma", **SMALL},
        vision_config={"model_type": "siglip_vision_model", "image_size": 28, "projection_dim": 256, **vision},
        image_token_index=500,
        projection_dim=256,
    )
    return hf.PaliGemmaForConditionalGeneration(config)


def moshi() -> Any:
    config = hf.MoshiConfig(
        vocab_size=512,
        hidden_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        ffn_dim=128,
        sliding_window=24,
        audio_encoder_config={"model_type": "mimi"},
    )
    return hf.MoshiForCausalLM(config)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (paligemma, "later tokens"),
        (lambda: hf.Gemma3ForCausalLM(hf.Gemma3TextConfig(**SMALL, use_bidirectional_attention=True)), "later tokens"),
        (lambda: models.llama(layers=2, is_causal=False), "later tokens"),
        (moshi, "outside its window"),
        (lambda: hf.T5ForConditionalGeneration(hf.T5Config(vocab_size=512, d_model=64, num_layers=1)), "encoder"),
    ],
    ids=["paligemma", "gemma3", "llama", "moshi", "t5"],
)
def test_models_without_reusable_prefixes_are_rejected(client: kvtier.Client, build: Any, message: str) -> None:
    with pytest.raises(kvtier.IncompatibleError, match=message):
        PrefixCache(client, build_seeded(build), block_tokens=BLOCK)


def test_casting_after_load_changes_namespace(client: kvtier.Client, tmp_path: Path) -> None:
    """`model.to` also rounds the RoPE frequencies, which are not weights."""
    model = build_seeded(lambda: models.llama(layers=1))
    model.save_pretrained(tmp_path)
    load = type(model).from_pretrained
    revisions = [
        PrefixCache(client, loaded, model_id="m").layout.revision
        for loaded in (
            load(tmp_path, dtype=torch.bfloat16),
            load(tmp_path, dtype=torch.bfloat16),
            load(tmp_path, dtype=torch.float32).to(torch.bfloat16),
        )
    ]
    assert revisions[0] == revisions[1] != revisions[2]


def test_one_changed_embedding_changes_namespace(client: kvtier.Client) -> None:
    revisions = set()
    for token_id in range(300, 304):
        model = build_seeded(lambda: models.llama(layers=1, vocab_size=2048))
        with torch.no_grad():
            model.model.embed_tokens.weight[token_id] *= 1.01
        revisions.add(PrefixCache(client, model).layout.revision)
    assert len(revisions) == 4


def test_temporarily_altered_model_bypasses_cache(client: kvtier.Client) -> None:
    model = models.make("gqa", seed=220)
    ids = models.prompt(70, seed=220)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    prefixes.generate(ids, **models.options(4))
    model(ids, output_hidden_states=True)  # installs transformers' own, harmless hooks
    assert prefixes.restore(ids).tokens == 64

    other = models.prompt(70, seed=221)
    steering_vector = torch.randn(256)

    def assert_bypassed() -> Any:
        hit = prefixes.restore(ids)
        assert (hit.tokens, hit.error) == (0, "")
        model(other, past_key_values=hit.cache, use_cache=True)
        assert prefixes.save(other, hit.cache) == 0
        return hit.cache

    caches = []
    with torch.autocast("cpu", dtype=torch.bfloat16):
        caches.append(assert_bypassed())

    model.train()
    caches.append(assert_bypassed())
    model.eval()
    for hook in (
        model.model.layers[0].register_forward_hook(lambda _, args, out: out + steering_vector),
        model.model.layers[1].register_forward_pre_hook(lambda _, args: (args[0] + steering_vector, *args[1:])),
    ):
        caches.append(assert_bypassed())
        assert torch.equal(prefixes.generate(ids, **models.options(8)), models.greedy(model, ids, 8))
        hook.remove()

    assert [prefixes.save(other, cache) for cache in caches] == [0] * 4, "caches from the altered model are never saved"
    assert prefixes.restore(other).tokens == 0
    assert (prefixes.restore(ids).tokens, prefixes.stats.failed_saves) == (64, 0)


def test_model_in_training_mode_is_refused(client: kvtier.Client) -> None:
    """In training mode, dropout would make the keys of any model look as if they depended on later tokens."""
    with pytest.raises(kvtier.InvalidError, match=r"model\.eval\(\)"):
        PrefixCache(client, models.llama(layers=1).train())
