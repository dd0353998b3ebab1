"""What a run needs of an engine. vLLM and SGLang cannot share a process, so only one of them is imported."""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any, Protocol

from kvtier.types import Layout
from load.cases import Scenario
from load.workload import Turn


class Engine(Protocol):
    """An engine whose steps take as long as their tokens would on GPUs.

    Attributes:
        prefill_tokens: The prompt tokens that it has computed.
    """

    prefill_tokens: int

    def __init__(self, scenario: Scenario, directory: Path, connector: dict[str, Any] | None) -> None:
        """Start the engine, with the cache that connector configures."""

    def submit(self, turn: Turn) -> Any:
        """Add a request of the workload, and return the engine's."""

    def has_requests(self) -> bool:
        """Return whether a step may have anything to do."""

    def try_step(self) -> bool:
        """Run a step, and return whether it has computed anything."""

    def has_first_token(self, request: Any) -> bool: ...

    def is_finished(self, request: Any) -> bool: ...

    def forget(self, request: Any) -> None:
        """Let go of a finished request."""

    def finish(self, turn: Turn) -> None:
        """Run one request on an idle engine, and wait for its saves."""

    def drain(self) -> None:
        """Step until all requests and saves have ended."""

    def close(self) -> None: ...

    # Only with agents.

    def load_metrics(self) -> tuple[int, float]:
        """Return the number of waiting requests and the KV cache's usage from 0 to 1, as a router would scrape them."""

    def stage_of(self, request: Any) -> str:
        """Return the one of cases.STAGES in which a request without a token has spent the latest step."""

    # Only with kvtier.

    @staticmethod
    def kvtier_connector(socket: str, token: str) -> dict[str, Any]:
        """Return the connector for a node, with the default timeouts."""

    def wait_for_layout(self) -> Layout:
        """Wait until the engine can use its node, and return the layout of its pages."""

    def block_hashes(self, turn: Turn) -> list[bytes]:
        """Return the hashes under which the engine looks for a turn's whole blocks."""

    def kvtier_counts(self) -> dict[str, float]:
        """Return the totals since the start, named as in the metrics of vLLM's connector."""


def import_engine(name: str) -> type[Engine]:
    """Return the class for one of cases.ENGINES."""
    return importlib.import_module(f"load.engine_{name}").Engine
