"""A connector that injects the faults that a request asks for. vLLM imports it by module name."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from kvtier.vllm import connector


class KvtierConnector(connector.KvtierConnector):
    """Injects faults that are selected by a request's ID or parameters.

    A load for a request named "failed-load" gets an unknown last block, and one for "wrong-page"
    gets a block of an earlier load. The "gate" parameter names a file: after two output tokens, the
    engine creates the file and pauses until the test removes it.
    """

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        plan = super().build_connector_meta(scheduler_output)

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
