"""What a training framework or a rollout does inside a vLLM worker."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from vllm.v1.worker.cpu_worker import CPUWorker


class Extension:
    """For --worker-extension-cls."""

    get_model: Any

    def load_norms(self, checkpoint: str) -> None:
        tensors = load_file(f"{checkpoint}/model.safetensors")
        self.get_model().load_weights((name, tensor) for name, tensor in tensors.items() if "norm" in name)


class RolloutWorker(CPUWorker):
    """For --worker-cls. Once it has loaded the model, a link named "next" replaces the model's link."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        super().load_model(*args, **kwargs)
        current = Path(self.model_config.model)
        os.replace(current.with_name("next"), current)
