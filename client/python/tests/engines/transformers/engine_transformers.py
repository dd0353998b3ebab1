"""Tests kvtier.transformers with small models. Run by `make test-engines`; needs torch and transformers."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

import engine_models as models
import numpy as np
import pytest
import torch
from conftest import eventually, local_client
from launcher import Node, Nodes
from servers import command
from torch.utils._pytree import tree_map_only

import kvtier
from kvtier.transformers import PrefixCache

BLOCK = 16


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(nvme="512MiB", ram="512MiB")
    factory.close()


@pytest.fixture(scope="module", params=list(models.MODELS))
def model(request: pytest.FixtureRequest) -> Any:
    return models.make(request.param)


@pytest.fixture
def client(node: Node) -> Iterator[kvtier.Client]:
    with local_client(node) as connected:
        yield connected


def assert_same_output(model: Any, prefixes: PrefixCache, ids: torch.Tensor, hit_tokens: int | None = None) -> None:
    """Assert that greedy decoding gives the same tokens with and without the cache."""
    before = prefixes.stats.restored_tokens
    assert torch.equal(prefixes.generate(ids, **models.options()), models.greedy(model, ids))
    if hit_tokens is not None:
        assert prefixes.stats.restored_tokens - before == hit_tokens * ids.shape[0]


def test_tokens_are_the_same_for_prompts_of_many_shapes(model: Any, client: kvtier.Client) -> None:
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    for tokens in (1, 5, BLOCK - 1, BLOCK, BLOCK + 1, 4 * BLOCK, 4 * BLOCK + 1, 100, 333):
        ids = models.prompt(tokens, seed=tokens)
        assert_same_output(model, prefixes, ids, hit_tokens=0)
        assert_same_output(model, prefixes, ids, hit_tokens=(tokens - 1) // BLOCK * BLOCK)
    assert prefixes.stats.failed_restores == prefixes.stats.failed_saves == 0, prefixes.stats


def test_slow_save_does_not_block_generation(client: kvtier.Client) -> None:
    model = models.make("gqa")
    ids = models.prompt(100, seed=77)
    want = models.greedy(model, ids)

    # The first save times out, so the second run misses and saves, and the third hits.
    for save_timeout, failed_saves, hit in ((0.0, 1, 0), (20.0, 0, 0), (20.0, 0, 96)):
        prefixes = PrefixCache(client, model, block_tokens=BLOCK, save_timeout=save_timeout)
        assert torch.equal(prefixes.generate(ids, **models.options()), want)
        assert (prefixes.stats.failed_saves, prefixes.stats.restored_tokens) == (failed_saves, hit)


def test_generation_that_began_before_a_purge_is_not_saved(node: Node, client: kvtier.Client) -> None:
    model = models.make("gqa")
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(100, seed=78)
    hit = prefixes.restore(ids)
    with torch.no_grad():
        model(ids, past_key_values=hit.cache, use_cache=True)
    node.purge()
    assert prefixes.save(ids, hit.cache) == 0

    eventually("the client to learn of the purge", client.latest_purge)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert_same_output(model, prefixes, ids, hit_tokens=96)


@pytest.mark.parametrize("model_id", ["", "renamed"])
def test_purge_accepts_the_hub_name_of_a_snapshot(node: Node, client: kvtier.Client, model_id: str) -> None:
    model = models.make("gqa")
    model.config.name_or_path = "/hub/models--org--tiny/snapshots/0123"
    prefixes = PrefixCache(client, model, block_tokens=BLOCK, model_id=model_id)
    ids = models.prompt(100, seed=79)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert command(node, "purge", "--model=org/tiny", "--yes").returncode == 0
    assert prefixes.restore(ids).tokens == 0


def test_shared_prefixes_that_diverge(model: Any, client: kvtier.Client) -> None:
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    common = models.prompt(90, seed=1000)
    assert_same_output(model, prefixes, common)
    for i, shared in enumerate((1, 16, 17, 48, 90)):
        ids = torch.cat([common[:, :shared], models.prompt(40, seed=2000 + i)], dim=1)
        assert_same_output(model, prefixes, ids, hit_tokens=min(shared // BLOCK * BLOCK, 80))


def test_second_turn_reuses_first_answer(model: Any, client: kvtier.Client) -> None:
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    turn = prefixes.generate(models.prompt(50, seed=3000), **models.options())
    ids = torch.cat([turn, models.prompt(20, seed=3001)], dim=1)
    assert_same_output(model, prefixes, ids, hit_tokens=(turn.shape[1] - 1) // BLOCK * BLOCK)


def test_batches(model: Any, client: kvtier.Client) -> None:
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(70, seed=4000, rows=3)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert_same_output(model, prefixes, ids, hit_tokens=64)

    # A batch gets only its shortest row's hit.
    with_new_row = torch.cat([ids[:2], models.prompt(70, seed=4001)], dim=0)
    assert_same_output(model, prefixes, with_new_row, hit_tokens=0)
    partly_shared = torch.cat([ids[:, :40], models.prompt(30, seed=4002, rows=3)], dim=1)
    partly_shared[0] = ids[0]
    assert_same_output(model, prefixes, partly_shared, hit_tokens=32)


def test_four_thousand_tokens(client: kvtier.Client) -> None:
    model = models.make("gqa")
    prefixes = PrefixCache(client, model, block_tokens=128)
    ids = models.prompt(4096, seed=5000)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert_same_output(model, prefixes, ids, hit_tokens=31 * 128)


def test_prefix_is_shared_between_processes(node: Node, client: kvtier.Client) -> None:
    import subprocess

    model = models.make("gqa", seed=7)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(100, seed=6000)
    out = prefixes.generate(ids, **models.options())
    script = f"""
import engine_models as models, kvtier
from kvtier.transformers import PrefixCache
with kvtier.Client({node.socket!r}, stall_timeout=20, staging_bytes=1 << 20) as client:
    prefixes = PrefixCache(client, models.make("gqa", seed=7), block_tokens={BLOCK})
    out = prefixes.generate(models.prompt(100, seed=6000), **models.options())
    print(prefixes.stats.restored_tokens, out[0].tolist())
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout.strip() == f"96 {out[0].tolist()}"


def test_damaged_page_changes_the_tokens(model: Any, client: kvtier.Client) -> None:
    """Negative control: the tests above prove nothing unless a wrong page changes the output."""
    prefixes = PrefixCache(client, model, block_tokens=BLOCK, salt=b"damaged")
    ids = models.prompt(64 + 5, seed=8000)
    want = models.greedy(model, ids)
    hit = prefixes.restore(ids)
    model(input_ids=ids[:, :64], past_key_values=hit.cache, use_cache=True)

    for layer in hit.cache.layers:
        layer.keys.neg_()
    assert prefixes.save(ids[:, :64], hit.cache) == 4, "the damaged page is stored with a valid checksum"
    before = prefixes.stats.restored_tokens
    got = prefixes.generate(ids, **models.options())
    assert prefixes.stats.restored_tokens - before == 64
    assert not torch.equal(got, want)


def test_nothing_is_shared_with_another_model_type_salt_or_shape(client: kvtier.Client) -> None:
    model = models.make("gqa", seed=20)
    ids = models.prompt(100, seed=9000)
    PrefixCache(client, model, block_tokens=BLOCK).generate(ids, **models.options())
    scaled = models.make("gqa", seed=20)
    with torch.no_grad():
        scaled.model.layers[2].self_attn.v_proj.weight.mul_(1.001)

    rope = models.llama(rope_parameters={"rope_type": "default", "rope_theta": 77777.0})
    rope.load_state_dict(model.state_dict())
    others = {
        "other weights": PrefixCache(client, models.make("gqa", seed=21), block_tokens=BLOCK),
        "one weight differs": PrefixCache(client, scaled, block_tokens=BLOCK),
        "other rope": PrefixCache(client, rope.eval(), block_tokens=BLOCK),
        "other dtype": PrefixCache(client, models.make("gqa", seed=20).to(torch.bfloat16), block_tokens=BLOCK),
        "salt": PrefixCache(client, model, block_tokens=BLOCK, salt=b"tenant of an application"),
        "seed": PrefixCache(client, model, block_tokens=BLOCK, seed="other"),
        "block": PrefixCache(client, model, block_tokens=2 * BLOCK),
        "revision": PrefixCache(client, model, block_tokens=BLOCK, revision="2"),
    }

    for case, prefixes in others.items():
        hit = prefixes.restore(ids)
        assert (hit.tokens, hit.error) == (0, ""), case
    assert PrefixCache(client, models.make("gqa", seed=20), block_tokens=BLOCK).restore(ids).tokens == 96


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_round_trip_is_exact(client: kvtier.Client, dtype: torch.dtype) -> None:
    model = models.make("gqa").to(dtype)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(65, seed=9500)
    first = prefixes.restore(ids)
    model(input_ids=ids[:, :64], past_key_values=first.cache, use_cache=True)
    prefixes.save(ids[:, :64], first.cache)
    restored = prefixes.restore(ids)
    assert restored.tokens == 64

    for cached, want in zip(restored.cache.layers, first.cache.layers, strict=True):
        assert torch.equal(cached.keys, want.keys)
        assert torch.equal(cached.values, want.values)


def test_pages_outside_window_may_be_missing(client: kvtier.Client) -> None:
    model = models.make("hybrid", seed=30)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    assert [(p.name, p.last_blocks) for p in prefixes.layout.parts] == [("full", 0), ("window-40", 3)]
    ids = models.prompt(161, seed=9600)
    hit = prefixes.restore(ids)
    model(input_ids=ids[:, :160], past_key_values=hit.cache, use_cache=True)
    ns = prefixes._namespace()
    hashes = prefixes.hashes(ids[0].tolist())

    def fill(block: int, part: int, page: np.ndarray) -> None:
        into = torch.from_numpy(page).view(torch.float32)
        for layer, cached in zip(prefixes._shape.layers, hit.cache.layers, strict=True):
            if layer.part == part:
                prefixes._copy_layer_to_page(layer, cached, 0, chain_position(part, block) * BLOCK, into)

    def chain_position(part: int, block: int) -> int:
        return block + 7 if part == 1 else block

    # Store all pages of the full-attention layers, but only the last three window pages.
    client.write(ns, hashes, fill, parts=0b01)
    client.write(ns, hashes[7:], fill, first_block=7, parts=0b10)
    assert_same_output(model, prefixes, ids, hit_tokens=160)

    # Restoring fills the pages before the window with zeros. They must not be saved, even to a node
    # that lacks those pages, which another salt simulates.
    hit = prefixes.restore(ids)
    model(input_ids=ids[:, 160:], past_key_values=hit.cache, use_cache=True)
    empty_cache = PrefixCache(client, model, block_tokens=BLOCK, salt=b"emptied")
    empty_cache.save(ids, hit.cache)
    assert_same_output(model, empty_cache, ids[:, :81])


def test_missing_page_inside_window_is_not_zero_filled(client: kvtier.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    model = models.make("hybrid", seed=31)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(161, seed=9650)
    assert_same_output(model, prefixes, ids)
    tensor = kvtier.Lease.tensor

    def tensor_with_gap(self: kvtier.Lease, row: int, part: int = 0, **kwargs: object) -> torch.Tensor | None:
        return None if (row, part) == (7, 1) else tensor(self, row, part, **kwargs)

    monkeypatch.setattr(kvtier.Lease, "tensor", tensor_with_gap)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert "block 7 part window-40 is missing" in prefixes.stats.last_error


def test_failed_load_is_recomputed(client: kvtier.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    model = models.make("gqa", seed=40)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(100, seed=9700)
    assert_same_output(model, prefixes, ids)

    def raise_lost(self: kvtier.Lease) -> None:
        raise kvtier.LostError("a slot was reused")

    monkeypatch.setattr(kvtier.Lease, "check", raise_lost)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    assert prefixes.stats.failed_restores == 1
    monkeypatch.undo()
    assert_same_output(model, prefixes, ids, hit_tokens=96)
    eventually("all leases to be released", lambda: not client._reconnector.conn.leases)


def test_node_killed_restarted_and_absent(nodes: Nodes) -> None:
    node = nodes(nvme="256MiB", flush_after="50ms")
    model = models.make("gqa", seed=50)
    ids = models.prompt(200, seed=9800)
    want = models.greedy(model, ids)
    with local_client(node) as client:
        prefixes = PrefixCache(client, model, block_tokens=BLOCK)
        assert torch.equal(prefixes.generate(ids, **models.options()), want)
        ns = prefixes._namespace()
        hashes = prefixes.hashes(ids[0].tolist())
        client.demote(ns, hashes)
        eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})
        assert torch.equal(prefixes.generate(ids, **models.options()), want)

        node.kill()
        # The engine keeps producing the same tokens after the node dies.
        assert torch.equal(prefixes.generate(ids, **models.options()), want)
        eventually("the disconnect", lambda: not client.attached)
        hit = prefixes.restore(ids)
        assert hit.tokens == 0
        assert "kvtier serve" in hit.error or "ended" in hit.error or "lost" in hit.error, hit.error
        assert torch.equal(prefixes.generate(ids, **models.options()), want)

        node.start()
        client.wait_ready(5)
        hit = prefixes.restore(ids)
        assert hit.tokens == 192
        assert set(hit.tiers) == {kvtier.Tier.NVME}
        assert torch.equal(prefixes.generate(ids, **models.options()), want)

    with kvtier.Client(str(node.directory / "missing.sock")) as client:
        prefixes = PrefixCache(client, model, block_tokens=BLOCK)
        assert torch.equal(prefixes.generate(ids, **models.options()), want), (
            "a cache created without a node still generates"
        )


def test_killed_while_generating(nodes: Nodes) -> None:
    node = nodes(nvme="256MiB")
    model = models.make("gqa", seed=60)
    ids = models.prompt(120, seed=9900)
    want = models.greedy(model, ids)
    with local_client(node) as client:
        prefixes = PrefixCache(client, model, block_tokens=BLOCK)
        prefixes.generate(ids, **models.options())

        calls = []

        def kill(_: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
            calls.append(scores)
            if len(calls) == 5:
                node.kill()
            return scores

        assert torch.equal(prefixes.generate(ids, logits_processor=[kill], **models.options()), want)
        assert len(calls) > 5


def test_unsupported_options_bypass_cache(client: kvtier.Client) -> None:
    model = models.make("gqa", seed=70)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = torch.cat([models.prompt(64, seed=9910), models.prompt(64, seed=9911)])
    ids[1, :24] = 0
    mask = (ids != 0).long()
    shifted = torch.arange(64).expand(2, -1) * 2

    for case, options in {
        "explicit mask": {"attention_mask": mask},
        "mask inferred from padding": {},
        "custom position ids": {"attention_mask": torch.ones_like(ids), "position_ids": shifted},
        "beam search": {"attention_mask": torch.ones_like(ids), "num_beams": 2},
        "several sequences": {"attention_mask": torch.ones_like(ids), "num_beams": 2, "num_return_sequences": 2},
    }.items():
        overrides = {**models.options(8), **options}
        want = model.generate(ids, **overrides)
        for _ in range(2):
            assert torch.equal(prefixes.generate(ids, **overrides), want), case

    assert prefixes.stats.bypassed == 10
    assert prefixes.stats.saved_blocks == prefixes.stats.failed_saves == 0
    assert_same_output(model, prefixes, ids[:1], hit_tokens=0)
    assert_same_output(model, prefixes, ids[:1], hit_tokens=48)


@pytest.mark.parametrize("kind", ["dynamic", "longrope", "dynamic in some layers"])
def test_length_dependent_rope(client: kvtier.Client, kind: str) -> None:
    """Short and long prompts have different keys for the same prefix."""
    torch.manual_seed(95)
    model = models.length_dependent_rope(kind).eval()
    ids = models.prompt(160, seed=9940)

    def generate_from_reset(generate: Any, tokens: int) -> torch.Tensor:
        model(ids[:, :1])  # reset the scaling left by the longest prompt so far
        out: torch.Tensor = generate(ids[:, :tokens], **models.options())
        return out

    want = {tokens: generate_from_reset(model.generate, tokens) for tokens in (60, 80, 96, 160)}
    for turns in ((60, 160), (160, 60), (60, 60), (80, 60), (96, 60)):
        prefixes = PrefixCache(client, model, block_tokens=BLOCK, salt=repr(turns).encode())
        for tokens in turns:
            assert torch.equal(generate_from_reset(prefixes.generate, tokens), want[tokens]), (turns, tokens)
        hit = 48 if turns == (60, 60) else 0  # generating after 80 tokens crosses the limit of 96
        assert (prefixes.stats.restored_tokens, prefixes.stats.failed_saves) == (hit, 0), turns


class QuantizedLinear(torch.nn.Module):
    """A quantized layer that keeps its weights in a buffer."""

    def __init__(self, inner: torch.nn.Linear) -> None:
        super().__init__()
        self.register_buffer("scale", inner.weight.detach().abs().max() / 127)
        self.register_buffer("qweight", (inner.weight.detach() / self.scale).round().to(torch.int8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ (self.qweight * self.scale).T


def test_fingerprint_covers_buffers(client: kvtier.Client) -> None:
    quantized = [models.make("gqa", seed=96) for _ in range(2)]
    for model in quantized:
        attention = model.model.layers[0].self_attn
        attention.k_proj = QuantizedLinear(attention.k_proj)

    first, second = (PrefixCache(client, model, block_tokens=BLOCK) for model in quantized)
    ids = models.prompt(70, seed=9950)
    assert_same_output(quantized[0], first, ids, hit_tokens=0)
    assert_same_output(quantized[1], second, ids, hit_tokens=64)
    quantized[1].model.layers[0].self_attn.k_proj.qweight.neg_()
    assert_same_output(quantized[1], second, ids, hit_tokens=0)
    assert_same_output(quantized[1], PrefixCache(client, quantized[1], block_tokens=BLOCK), ids, hit_tokens=64)


def test_model_on_two_devices(client: kvtier.Client) -> None:
    """Uses PyTorch's lazy device, which needs no hardware."""
    from torch._lazy import ts_backend

    ts_backend.init()
    model = models.make("gqa", seed=97)
    ids = models.prompt(70, seed=9960)
    want = PrefixCache(client, model, block_tokens=BLOCK).generate(ids, **models.options(4))

    def move_inputs(device: str, forward: Any, *args: Any, **kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, lambda value: value.to("lazy"), (args, kwargs))
        return forward(*args, **kwargs).to(device)

    for module in (*model.model.layers[2:], model.model.norm, model.lm_head):  # as accelerate does it
        module.to("lazy").forward = partial(move_inputs, "cpu" if module is model.lm_head else "lazy", module.forward)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    assert torch.equal(prefixes.generate(ids, **models.options(4)), want)
    assert (prefixes.stats.restored_tokens, prefixes.stats.last_error) == (64, "")


class Adapter(torch.nn.Module):
    """A minimal PEFT-style layer that can be disabled."""

    def __init__(self, inner: torch.nn.Module) -> None:
        super().__init__()
        self.inner = inner
        self._disable_adapters = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out = self.inner(x)
        return out if self._disable_adapters else -out


def test_modified_model_gets_new_namespace(client: kvtier.Client) -> None:
    model = models.make("gqa", seed=80)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(70, seed=9920)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    weight = model.model.layers[0].self_attn.v_proj.weight

    # A changed weight misses, and restoring its value hits again.
    with torch.no_grad():
        weight.mul_(-1)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    weight.data.mul_(-1)  # bypasses the version counter
    assert_same_output(model, prefixes, ids, hit_tokens=64)

    # Adding an adapter and toggling it both change the namespace.
    attention = model.model.layers[1].self_attn
    attention.v_proj = Adapter(attention.v_proj)
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    attention.v_proj._disable_adapters = True
    assert_same_output(model, prefixes, ids, hit_tokens=0)
    attention.v_proj._disable_adapters = False
    assert_same_output(model, prefixes, ids, hit_tokens=64)

    # A cache that was restored before a change must not be saved after it.
    hit = prefixes.restore(ids)
    model(input_ids=ids[:, 64:], past_key_values=hit.cache, use_cache=True)
    attention.v_proj._disable_adapters = True
    assert prefixes.save(ids, hit.cache) == 0
    assert "changed since restore" in prefixes.stats.last_error


def test_failed_save_does_not_fail_generate(client: kvtier.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    model = models.make("gqa", seed=90)
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    ids = models.prompt(70, seed=9930)
    want = models.greedy(model, ids)

    def fail(*_: Any) -> int:
        raise kvtier.InvalidError("invalid cache")

    monkeypatch.setattr(prefixes, "_validate_cache", fail)
    assert torch.equal(prefixes.generate(ids, **models.options()), want)
    assert prefixes.stats.failed_saves == 1


def test_bad_input(client: kvtier.Client) -> None:
    model = models.make("gqa")
    prefixes = PrefixCache(client, model, block_tokens=BLOCK)
    with pytest.raises(kvtier.InvalidError, match="batch"):
        prefixes.restore(torch.zeros(5, dtype=torch.long))

    from transformers import DynamicCache

    other = models.make("mla")
    cache = DynamicCache()
    other(input_ids=models.prompt(40), past_key_values=cache, use_cache=True)
    with pytest.raises(kvtier.InvalidError, match="layers"):
        prefixes.save(models.prompt(40), cache)

    window = models.make("window")
    truncated = DynamicCache(config=window.config)
    window(input_ids=models.prompt(40), past_key_values=truncated, use_cache=True)
    with pytest.raises(kvtier.InvalidError, match="restore"):
        PrefixCache(client, window, block_tokens=BLOCK).save(models.prompt(40), truncated)
    with pytest.raises(kvtier.InvalidError):
        PrefixCache(client, model, block_tokens=0)


def test_models_with_other_state_are_refused(client: kvtier.Client) -> None:
    import transformers as hf

    config = hf.Qwen3NextConfig(
        **models.COMMON,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=4,
        num_attention_heads=4,
        head_dim=16,
        num_key_value_heads=2,
        linear_num_value_heads=4,
        linear_num_key_heads=2,
        linear_key_head_dim=16,
        linear_value_head_dim=16,
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=32,
        shared_expert_intermediate_size=32,
    )
    with pytest.raises(kvtier.IncompatibleError, match="keeps a"):
        PrefixCache(client, hf.Qwen3NextForCausalLM(config).eval(), block_tokens=BLOCK)


def test_missing_transformers_api_is_reported(client: kvtier.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    from transformers import cache_utils

    monkeypatch.delattr(cache_utils, "DynamicSlidingWindowLayer")
    with pytest.raises(kvtier.IncompatibleError, match="works with transformers"):
        PrefixCache(client, models.make("gqa"), block_tokens=BLOCK)
