"""The bound for any cache: all engines share it, it forgets nothing, and its hits take neither time nor a step."""

from __future__ import annotations

import itertools
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA

from load.cases import BLOCK_TOKENS

_stored_hashes: set[bytes] = set()


class _NoTransfers(KVConnectorMetadata):
    pass


class InfiniteConnector(KVConnectorBase_V1, SupportsHMA):
    """Reports each block of an earlier prompt as loaded. That works because the simulated GPUs read no pages."""

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        hashes = request.block_hashes[: (request.num_tokens - 1) // BLOCK_TOKENS]  # vLLM must compute the last token
        hit = list(itertools.takewhile(_stored_hashes.__contains__, hashes))
        return max(len(hit) * BLOCK_TOKENS - num_computed_tokens, 0), False

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Store a prompt as soon as it starts, since its client sends nothing else before the reply."""
        _stored_hashes.update(request.block_hashes)

    def build_connector_meta(self, scheduler_output: Any) -> KVConnectorMetadata:
        return _NoTransfers()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    def _do_nothing(self, *arguments: Any, **keywords: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = _do_nothing
