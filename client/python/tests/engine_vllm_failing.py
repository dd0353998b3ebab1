"""A connector with an injected load failure. vLLM imports it by module name."""

from __future__ import annotations

from typing import Any

from kvtier.vllm.connector import KvtierConnector


class FailingConnector(KvtierConnector):
    """Gives the engine's first load an invalid adopt token."""

    spoiled = False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        meta = super().build_connector_meta(scheduler_output)
        if meta.loads and not self.spoiled:
            self.spoiled = True
            meta.loads[0].token = bytes(16)
            print(f"SPOILED {len(meta.loads[0].blocks)} groups", flush=True)
        return meta
