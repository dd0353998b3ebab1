"""The entry point that vLLM loads in each of its processes, before it has a configuration.

It gives the adapters two things that vLLM's connector interface does not: the engine core, and a call in
each worker before that loads its model. It also installs the hooks of `inputs`, and registers the connector's name.
An engine without a KV connector is left alone.
"""

from __future__ import annotations

import functools
import logging
import weakref
from typing import TYPE_CHECKING, Any

from kvtier.vllm import inputs
from kvtier.vllm.inplace.plugin import register_backends

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.worker.worker_base import WorkerWrapperBase

log = logging.getLogger("kvtier")

_cores: weakref.WeakValueDictionary[str, EngineCore] = weakref.WeakValueDictionary()  # by VllmConfig.instance_id


@functools.cache
def register() -> None:
    """Install the hooks. If vLLM does not allow that, the adapters share no pages, and say so."""
    inputs.keep_closed()
    register_backends()
    try:
        from vllm.v1.engine.core import EngineCore
        from vllm.v1.worker.worker_base import WorkerWrapperBase

        initialize_kv_caches, init_device = EngineCore._initialize_kv_caches, WorkerWrapperBase.init_device
    except (ImportError, AttributeError) as e:
        log.warning("kvtier: cannot observe this vLLM release: %s", e)
        return

    # The core's constructor is already running when it loads plugins. It calls this before it creates connectors.
    @functools.wraps(initialize_kv_caches)
    def record_core(core: EngineCore, *args: Any, **kwargs: Any) -> Any:
        _cores[core.vllm_config.instance_id] = core
        return initialize_kv_caches(core, *args, **kwargs)

    @functools.wraps(init_device)
    def observe_worker(worker: WorkerWrapperBase, *args: Any, **kwargs: Any) -> Any:
        result = init_device(worker, *args, **kwargs)
        if worker.vllm_config.kv_transfer_config is not None:
            try:
                from kvtier.vllm import loaded

                loaded.before_load(worker)
            except Exception as e:  # the engine may not even use kvtier
                log.warning("kvtier: cannot observe this worker: %s", e)
        return result

    EngineCore._initialize_kv_caches = record_core
    WorkerWrapperBase.init_device = observe_worker
    _register_connector()


def _register_connector() -> None:
    """Let vLLM find the connector by its name alone.

    The API server does that for the statistics of a MultiConnector's children, and stops if it fails.
    """
    try:
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        KVConnectorFactory.register_connector("KvtierConnector", "kvtier.vllm", "KvtierConnector")
    except (ImportError, AttributeError, TypeError, ValueError) as e:
        log.warning("kvtier: cannot register the connector, so it will not work in a MultiConnector: %s", e)


def engine_core(vllm_config: VllmConfig) -> EngineCore | None:
    """Return the EngineCore that this process runs with a configuration, or None."""
    return _cores.get(vllm_config.instance_id)
