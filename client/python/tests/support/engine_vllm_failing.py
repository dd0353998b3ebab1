"""Connectors that inject faults. vLLM imports them by module name."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvtier.vllm import connector


class KvtierConnector(connector.KvtierConnector):
    """Injects faults that are selected by a request's ID or parameters.

    A load for a request named "failed-load" gets an unknown last block, and one for "wrong-page"
    gets a block of an earlier load. The "gate" parameter names a file: after two output tokens, the
    engine creates the file and pauses until the test removes it.
    """

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        plan = super().build_connector_meta(scheduler_output)

        # After a failed mapping, the connector copies all loads for some seconds. The next test must not depend on
        # whether that time has passed.
        self.scheduler._virtual_blocks._paused_until = 0

        for load in plan.loads:
            if "failed-load" in load.request:
                load.hashes[-1] = bytes(32)
            elif "wrong-page" in load.request:
                load.hashes[-1] = self._earlier_block
            else:
                self._earlier_block = load.hashes[0]

        for name in scheduler_output.num_scheduled_tokens:
            request = self.scheduler._requests[name].save_state.request
            if request.num_output_tokens == 2 and (gate := (request.kv_transfer_params or {}).get("gate")):
                _wait_until_removed(Path(gate))
        return plan


def _wait_until_removed(gate: Path) -> None:
    gate.touch()
    deadline = time.monotonic() + 300
    while gate.exists() and time.monotonic() < deadline:
        time.sleep(0.01)


class SyncLoadFailure(base.KVConnectorBase_V1):
    """Another vendor's connector. It promises one block of a prompt, and fails to load it during the step."""

    promised = False
    unreported: tuple[int, ...] = ()

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0 if self.promised else self._vllm_config.cache_config.block_size, False

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            self.promised = True
            self.unreported = (blocks.get_block_ids()[0][0],)

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        plan = _FailedBlocks(self.unreported)
        self.unreported = ()
        return plan

    def start_load_kv(self, *_: Any, **__: Any) -> None:
        self.unreported = self._get_connector_metadata().blocks

    def get_block_ids_with_load_errors(self) -> set[int]:
        failed = set(self.unreported)
        self.unreported = ()
        return failed

    def wait_for_save(self, *_: Any, **__: Any) -> None:
        pass

    wait_for_layer_load = save_kv_layer = wait_for_save


@dataclass
class _FailedBlocks(base.KVConnectorMetadata):
    blocks: tuple[int, ...]
