"""Prints, as JSON, the layouts that the adapters build from fixed inputs. The working directory has a "model".

Each argument names a function of this module, optionally followed by a space and the model's path.
The engines are placeholders, so this shows only kvtier's part in a namespace. The engine tests cover theirs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from types import SimpleNamespace as Fields
from typing import Any
from unittest import mock

from kvtier import Layout, Part

VERSIONS = {"vllm": "0.36.0", "transformers": "5.0.0", "sglang": "0", "lmcache": "0", "torch": "0"}
COMMIT = "ab" * 20


class Placeholder(type):
    """A class whose every public attribute is another such class."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return Placeholder(name, (), {"__call__": lambda _, function: function})


class PlaceholderImporter:
    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        is_replaced = name.partition(".")[0] in (*VERSIONS, "psutil", "yaml", "msgspec", "zmq")
        return ModuleSpec(name, self, is_package=True) if is_replaced else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        module.__version__ = VERSIONS.get(module.__name__)
        module.__getattr__ = lambda name: getattr(Placeholder("module", (), {}), name)


def vllm_connector(path: str = "model", revision: Any = "main", has_draft: bool = False) -> Layout:
    from kvtier.vllm import identity, layout

    model = Fields(model=path, served_model_name="m", revision=revision, dtype="torch.bfloat16", max_model_len=64)
    model.quantization = model.quantization_config = model.model_class_overrides = model.multimodal_config = None
    model.architectures = ["LlamaForCausalLM"]
    model.hf_config = Fields(to_dict=lambda: {"rope_type": "dynamic", "image_token_id": 7, "_name_or_path": "x"})
    config = Fields(
        model_config=model,
        cache_config=Fields(prefix_caching_hash_algo="sha256_cbor", cache_dtype="auto"),
        parallel_config=Fields(tensor_parallel_size=2, pipeline_parallel_size=1, decode_context_parallel_size=1),
        device_config=Fields(device_type="cuda"),
        load_config=Fields(load_format="auto", model_loader_extra_config={}),
        speculative_config=None,
    )
    if has_draft:  # EAGLE nests the draft's own config
        draft = Fields(**vars(model) | {"hf_config": Fields(to_dict=lambda: {"model": {"_name_or_path": path}})})
        config.speculative_config = Fields(method="eagle", draft_model_config=draft)
    group = layout.Group(0, "full_attention", 1, 0, None, {"layer": Fields(num_kv_heads=4, head_size=8)}, "NHC")
    backends = frozenset({"FLASH_ATTN"})
    shards = [layout.WorkerShard(0, (rank,), 4096, 2, "digest", kv_heads=8, backends=backends) for rank in (0, 1)]

    cache = Fields(hash_block_size=16, kv_cache_groups=[group])
    with mock.patch.multiple(layout, current_platform=Fields(device_name="cuda"), Settings=mock.DEFAULT):
        return layout.layout_builder(config, cache, [group], identity.content_revision(config))(shards)


def vllm_draft(path: str = "model", revision: Any = None) -> Layout:
    from kvtier.vllm import compat

    with mock.patch.object(compat, "hash_lookahead", return_value=1):
        return vllm_connector(path, revision, has_draft=True)


def vllm_hub(path: str = "org/model") -> Layout:
    return vllm_draft(path, Fields(resolved=COMMIT) if path == "org/model" else None)


def vllm_tier() -> Layout:
    from kvtier.vllm import offloading

    config = Fields(
        parallel=Fields(tp_size=2, pp_size=1, pcp_size=1, dcp_size=1, world_size=2),
        cache=Fields(tokens_per_hash=16, blocks_per_chunk=4),
        groups=[Fields(group_id=0, tokens_per_block=16, layer_names=["a", "b"])],
        model=Fields(dtype="torch.bfloat16"),
        worker_kv_bytes_per_block=512,
    )
    return offloading._build_layout(Fields(config=config), 4096, {"model": "m", "revision": "r", "blocks": "b"})


def sglang_backend() -> Layout:
    from kvtier.sglang import keys, pool

    host = Fields(layout="page_first", page_size=16, dtype="torch.bfloat16", layer_num=2, head_num=4, head_dim=8)
    host.get_page_buffer_meta = lambda _: ([], [2048, 2048])
    config = Fields(tp_rank=1, tp_size=2, pp_rank=0, pp_size=1, attn_cp_rank=0, attn_cp_size=1, dcp_rank=0, dcp_size=1)
    config.unified_suffixes = config.unified_pool_plans = config.is_rank_replicated = config.is_mla_model = None
    with mock.patch.object(pool, "torch"):
        return pool.HostPool(host, "kv", config, keys.Engine("m", (), "r", False), by_pointer=True).layout


def sglang_linker() -> Layout:
    from kvtier.sglang import keys, linker

    pool = Fields(dtype="torch.bfloat16", layer_num=2, head_num=4, head_dim=8)
    pools = Fields(first_pool=pool, names=["kv"], device=Fields(type="cuda"), ranks=1, parts=[Part("kv", 4096)])
    with mock.patch.object(linker, "torch", Fields(version=Fields(hip=None))):
        return linker._layout(pools, Fields(is_eagle=True, page_size=16), keys.Engine("m", (), "r", True))


def lmcache(path: str = "model", reported: str = "m") -> Layout:
    from kvtier.lmcache import MODEL_NAMES, KvtierL2

    adapter = Fields(_lock=contextlib.nullcontext(), _shapes={}, _namespaces={}, _revision="r", _chunk_tokens=256)
    adapter._client, adapter._salt = Fields(register=lambda layout, _: layout), b""
    key = Fields(model_name=path, kv_rank=17, object_group_id=2, extra_attributes={MODEL_NAMES: [reported]})
    return KvtierL2._namespace(adapter, key, "float16 2x4x256", 4096)


def lmcache_hub(path: str = "org/model") -> Layout:
    return lmcache(path, "org/model")


def transformers(path: str = "m", revision: str = "r") -> Layout:
    import numpy as np

    from kvtier.transformers import cache

    config = Fields(name_or_path=path, _attn_implementation="sdpa", get_text_config=lambda decoder: None)
    layer = Fields(window=40, key=(4, 8), value=(4, 8))
    shape = Fields(layers=[layer], dtype=np.dtype("float16"), parts=[("kv", 40, 2048)])
    with mock.patch.object(cache, "fingerprint", return_value="weights"):
        return cache._build_layout(Fields(config=config, dtype="torch.float16"), shape, 16, "", revision, "0")


if __name__ == "__main__":
    sys.meta_path.insert(0, PlaceholderImporter())
    calls = {call: call.split() for call in sys.argv[1:]}
    json.dump({call: dataclasses.asdict(globals()[name](*args)) for call, (name, *args) in calls.items()}, sys.stdout)
