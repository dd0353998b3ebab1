"""An L2 adapter for LMCache's multiprocess server.

    lmcache server ... --l2-adapter '{"type": "plugin", "module_path": "kvtier.lmcache", "class_name": "KvtierL2"}'

Each LMCache object is one page, copied once between LMCache's memory and the node's. The namespace
covers the key's model, rank and group, and the tensor shapes and dtypes. The block hash covers the
chunk hash and the cache salt. Locks on resident objects are leases. Tasks never raise: an
unavailable node causes misses and failed stores.

In this module, a row is an index into a task's list of keys.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import blake3
import numpy as np

from kvtier._integration import releases
from kvtier._integration.checkpoint import checkpoint_digest, model_aliases, model_name, served_part, snapshot_commit
from kvtier._integration.compat import LMCACHE, check_engine
from kvtier._integration.logs import log_failure
from kvtier._integration.purges import KeyFences
from kvtier._integration.settings import CommonSettings, Options
from kvtier._memory.extents import ByteArray
from kvtier.errors import IncompatibleError, InvalidError, KvtierError
from kvtier.lease import Lease
from kvtier.types import ItemOutcome, Layout, Mode, Namespace, Part, Tier, WriteOutcome

log = logging.getLogger("kvtier")

SUPPORTED_VERSIONS = str(releases.LMCACHE)

# The extra attributes that `kvtier.vllm_lmcache` gives each key. An engine's users can set only those
# that start with "lmcache.".
MODEL_NAMES = "kvtier.model_names"
BEGAN_AFTER = "kvtier.began_after"  # `Client.latest_purge` when the request began

try:
    from lmcache.lmcache_native import Bitmap
    from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags
    from lmcache.v1.distributed.internal_api import L2StoreResult
    from lmcache.v1.distributed.l2_adapters import base
    from lmcache.v1.platform.event_notifier import create_event_notifier
except ImportError as e:
    raise IncompatibleError(
        f"the installed LMCache is incompatible: {e}; this adapter works with {SUPPORTED_VERSIONS}"
    ) from e

_PAGE_FORMAT_VERSION = 1  # bump when the contents of a page change
_TRANSFER_THREADS = 4  # per direction, so that loads never queue behind stores
_STORE_TIMEOUT = 60.0  # seconds, including the wait for staging space
_LOOKUP_THREADS = 2
_MAX_TASKS = 4096  # queued or running; further tasks fail immediately
_MAX_LOCKS = 1 << 16  # beyond this the oldest lock is dropped, and its load fetches again
_MAX_PARENTS = 1 << 16  # looked-up keys whose parent is remembered for their store
_CONTEXT_PARALLEL_SUFFIX = "##lmcache-dcp-layout"  # starts what LMCache then appends to the model's name

_Scope = tuple[str, int, int, str]  # a key's model, rank, object group and `served_part`, which select its namespace


class _SharedLease:
    """A lease that is released when its last key is unlocked."""

    def __init__(self, lease: Lease, keys: int) -> None:
        self.lease = lease
        self.locked_keys = keys


class KvtierL2(base.L2AdapterInterface):  # type: ignore[misc]
    """Implements L2AdapterInterface. Thread-safe; only `delete` and `close` wait for the node."""

    def __new__(cls, *_: Any, **__: Any) -> KvtierL2:
        check_interface(cls)
        created: KvtierL2 = super().__new__(cls)
        return created

    def __init__(self, params: dict[str, Any] | None = None, l1_memory_desc: Any = None) -> None:
        options = Options(params or {}, "adapter_params")
        settings = CommonSettings.parse(options)
        self._revision = options.text("revision")
        self._chunk_tokens = int(options.number("chunk_size", 256))
        options.reject_unknown()

        super().__init__(0)  # no capacity limit: the node handles eviction
        self._salt = settings.salt
        self._fetch_timeout = settings.fetch_timeout
        self._client = settings.connect("lmcache")
        self._looked_up = KeyFences()  # for keys without BEGAN_AFTER
        self._store_event, self._lookup_event, self._load_event = (create_event_notifier() for _ in range(3))
        self._store_threads = ThreadPoolExecutor(_TRANSFER_THREADS, thread_name_prefix="kvtier-l2-store")
        self._load_threads = ThreadPoolExecutor(_TRANSFER_THREADS, thread_name_prefix="kvtier-l2-load")
        self._lookup_threads = ThreadPoolExecutor(_LOOKUP_THREADS, thread_name_prefix="kvtier-l2-lookup")
        self._lock = threading.Lock()  # guards the fields below
        self._last_task_id = self._running_tasks = 0
        self._closed = False
        self._results: dict[str, dict[int, Any]] = {"store": {}, "lookup": {}, "load": {}}
        self._shapes: dict[_Scope, str] = {}  # "<object size> <shape>", as last seen
        self._namespaces: dict[tuple[_Scope, str, tuple[str, ...]], Namespace] = {}
        # By key, oldest first: the lease and row of each lock that LMCache holds.
        self._locks: OrderedDict[Any, list[tuple[_SharedLease, int]]] = OrderedDict()
        self._parents: OrderedDict[Any, bytes] = OrderedDict()  # by key, oldest first; b"" starts a prompt
        self._lock_count = 0  # total number of locks
        self.failed = 0  # tasks that failed or were rejected

    # Events.

    def get_store_event_fd(self) -> int:
        return int(self._store_event.fileno())

    def get_lookup_and_lock_event_fd(self) -> int:
        return int(self._lookup_event.fileno())

    def get_load_event_fd(self) -> int:
        return int(self._load_event.fileno())

    def _submit(
        self, kind: str, threads: ThreadPoolExecutor, event: Any, action: Callable[[], Any], fallback: Callable[[], Any]
    ) -> int:
        """Run a task in the background and return its ID. The result is stored before the event fires.

        If the task fails or too many are running, its result is fallback().
        """

        def finish(task: int, result: Any, failed: bool) -> None:
            with self._lock:
                self.failed += failed
                self._results[kind][task] = result
                if not self._closed:
                    event.notify()

        def run(task: int) -> None:
            failed = True
            try:
                result = action()
                failed = False
            except Exception as e:  # LMCache waits for the result of every task
                log_failure(kind, e)
                result = fallback()

            with self._lock:
                self._running_tasks -= 1
            finish(task, result, failed)

        # Submit under the lock: once close() has set _closed, it shuts the executors down, and a
        # submission would raise.
        with self._lock:
            self._last_task_id += 1
            task = self._last_task_id
            if not self._closed and self._running_tasks < _MAX_TASKS:
                threads.submit(run, task)
                self._running_tasks += 1
                return task

        finish(task, fallback(), failed=True)
        return task

    # Namespaces.

    def _namespace(self, key: Any, shape: str, size: int) -> Namespace:
        """Return the namespace for objects of this key's scope and shape, registering it for each new set of names."""
        scope, names = _scope_of(key), tuple(key.extra_attributes.get(MODEL_NAMES, ()))
        with self._lock:
            self._shapes[scope] = f"{size} {shape}"
            cached = self._namespaces.get((scope, shape, names))

        if cached is not None:
            return cached
        model, rank, group, served_name = scope
        if not names:
            log.warning(
                "the engine of %s uses LMCache's own connector, so changed weights and LoRA adapters go unnoticed "
                'and give wrong hits: set "kv_connector_module_path": "kvtier.vllm_lmcache"',
                model,
            )
        checkpoint = model.partition(_CONTEXT_PARALLEL_SUFFIX)[0]
        name, commit = model_name(checkpoint, served_name), snapshot_commit(checkpoint)
        model = name + model.removeprefix(checkpoint)

        # A connector that reports a snapshot under its hub name has put the commit into each key's salt.
        contents = () if commit and names[:1] == (name,) else (commit, checkpoint_digest(checkpoint))
        layout = Layout(
            model=model,
            aliases=model_aliases(model, name, checkpoint, *model_aliases(checkpoint), *names),
            revision="+".join(filter(None, (self._revision, *contents))),
            kv_dtype=shape.split(" ", 1)[0],
            attention="hybrid",  # LMCache does not report the attention type
            layers=1,  # the shape covers the layer count
            engine_layout=f"lmcache/rank{rank:#x}/group{group}/{blake3.blake3(shape.encode()).hexdigest(16)}",
            engine_epoch=_PAGE_FORMAT_VERSION,
            hash_algorithm="lmcache/chunk",
            block_tokens=self._chunk_tokens,
            parts=(Part("object", size),),
        )
        ns = self._client.register(layout, self._salt)

        with self._lock:
            self._namespaces[scope, shape, names] = ns
        return ns

    def _find_shape(self, scope: _Scope, descs: Any) -> tuple[str, int] | None:
        """Return a scope's shape and object size from LMCache's descriptor, or else from earlier use."""
        desc = (descs or {}).get(scope[2])
        if desc is not None:
            return _shape_of(desc.shapes, desc.dtypes)
        with self._lock:
            cached = self._shapes.get(scope)
        if cached is None:
            return None
        size, shape = cached.split(" ", 1)
        return shape, int(size)

    # Storing.

    def submit_store_task(self, keys: list[Any], objects: list[Any]) -> int:
        def store() -> Any:
            size = sum(self._store(rows, keys, objects) for rows in _group_by_scope(keys).values())
            return L2StoreResult(True, size)

        return self._submit("store", self._store_threads, self._store_event, store, lambda: L2StoreResult(False, 0))

    def _store(self, rows: list[int], keys: list[Any], objects: list[Any]) -> int:
        """Store objects and return the bytes newly written. Raises KvtierError if any is not stored."""
        written_bytes = 0
        batches: dict[tuple[str, int, int | None, tuple[int, bytes]], list[int]] = {}
        run, previous = (0, b""), b""  # the first row and the parent of consecutive blocks
        for row in rows:  # a task may combine several requests
            with self._lock:
                if (known := self._parents.get(keys[row], previous)) != previous:
                    run = row, known
            previous = _hash_key(keys[row])
            began_after = keys[row].extra_attributes.get(BEGAN_AFTER, self._looked_up.get(keys[row]))
            batches.setdefault((*_shape_of_object(objects[row]), began_after, run), []).append(row)

        refused: list[WriteOutcome] = []
        for (shape, size, began_after, (_, parent)), batch in batches.items():
            ns = self._namespace(keys[batch[0]], shape, size)
            buffers = [_buffer(objects[row], size) for row in batch]

            def fill(index: int, part: int, page: ByteArray, buffers: list[ByteArray] = buffers) -> None:
                page[:] = buffers[index]

            hashes = [_hash_key(keys[row]) for row in batch]
            outcomes = self._client.write(
                ns, hashes, fill, parent=parent, timeout=_STORE_TIMEOUT, began_after=began_after
            )
            new_keys = [keys[row] for row, o in zip(batch, outcomes, strict=True) if o is WriteOutcome.COMMITTED]
            if new_keys:
                self._notify_keys_stored(new_keys, [size] * len(new_keys))

            refused += [o for o in outcomes if not o.stored]
            written_bytes += size * len(new_keys)

        if refused:
            raise InvalidError(f"{len(refused)} of {len(rows)} objects were not stored: {refused[0].name}")
        return written_bytes

    def pop_completed_store_tasks(self) -> dict[int, Any]:
        with self._lock:
            results = self._results["store"]
            self._results["store"] = {}
            return results

    # Lookups lease resident objects but load nothing from disk, because LMCache also looks up
    # objects that it already has.

    def submit_lookup_and_lock_task(self, keys: list[Any], group_layout_descs: Any = None) -> int:
        # With LMCache's own connector, the lookup is the only sign that a request has begun.
        unmarked = [key for key in keys if BEGAN_AFTER not in key.extra_attributes]
        self._looked_up.record(unmarked, self._client.latest_purge())

        def lookup() -> Any:
            found = Bitmap(len(keys))
            for scope, rows in _group_by_scope(keys).items():
                for row in self._lookup_and_lock(scope, rows, keys, group_layout_descs):
                    found.set(row)
            return found

        return self._submit("lookup", self._lookup_threads, self._lookup_event, lookup, lambda: Bitmap(len(keys)))

    def _lookup_and_lock(self, scope: _Scope, rows: list[int], keys: list[Any], descs: Any) -> list[int]:
        """Return the rows whose objects are stored in any tier, and lock those that are in RAM."""
        shape = self._find_shape(scope, descs)
        if shape is None:
            return []

        try:
            ns = self._namespace(keys[rows[0]], *shape)
            counted = _counts_toward_hit_rate(scope)
            hashes = [_hash_key(keys[row]) for row in rows]
            self._remember_parents([keys[row] for row in rows], hashes)
            tiers = self._client.lookup(ns, hashes, mode=Mode.SET, counted=counted).tiers
            found = [row for row, tier in zip(rows, tiers, strict=True) if tier is not Tier.NONE]
            if resident := [keys[row] for row, tier in zip(rows, tiers, strict=True) if tier is Tier.RAM]:
                self._lock_resident(resident, ns, counted)
        except KvtierError as e:  # another group may still be served
            log_failure("lookup", e)
            return []
        return found

    def _remember_parents(self, keys: list[Any], hashes: list[bytes]) -> None:
        """Note the order of a prompt's keys. LMCache shows it in the lookup, but not in the stores."""
        with self._lock:
            self._parents.setdefault(keys[0], b"")
            self._parents.update(zip(keys[1:], hashes, strict=False))
            while len(self._parents) > _MAX_PARENTS:
                self._parents.popitem(last=False)

    def _lock_resident(self, keys: list[Any], ns: Namespace, counted: bool) -> None:
        """Lease the keys' pages and record one lock per page found."""
        lease = self._client.fetch(ns, [_hash_key(key) for key in keys], mode=Mode.SET, counted=counted)
        resident = [(index, keys[index]) for index in range(lease.rows) if lease.page(index) is not None]
        if not resident:
            lease.release(wait=False)
            return

        shared_lease = _SharedLease(lease, len(resident))
        with self._lock:
            for index, key in resident:
                self._locks.setdefault(key, []).append((shared_lease, index))
            self._lock_count += len(resident)

            # Drop the oldest locks beyond the limit.
            unlocked: list[_SharedLease] = []
            while self._lock_count > _MAX_LOCKS:
                _, dropped = self._locks.popitem(last=False)
                self._lock_count -= len(dropped)
                unlocked.extend(dropped_lease for dropped_lease, _ in dropped)
        self._unlock(unlocked)

    def query_lookup_and_lock_result(self, task_id: int) -> Any:
        return self._pop_result("lookup", task_id)

    def _pop_result(self, kind: str, task: int) -> Any:
        with self._lock:
            return self._results[kind].pop(task, None)

    def submit_unlock(self, keys: list[Any]) -> None:
        unlocked = []
        with self._lock:
            for key in keys:
                held = self._locks.get(key)
                if held:
                    unlocked.append(held.pop()[0])
                    self._lock_count -= 1
                    if not held:
                        del self._locks[key]
        self._unlock(unlocked)

    def _unlock(self, locks: Sequence[_SharedLease]) -> None:
        """Count one unlock per entry, and release each lease that has no locked keys left."""
        for lock in locks:
            with self._lock:
                lock.locked_keys -= 1
                was_last = not lock.locked_keys
            if was_last:
                with contextlib.suppress(KvtierError):  # if a page view still exists, release is deferred
                    lock.lease.release(wait=False)

    # Loading.

    def submit_load_task(self, keys: list[Any], objects: list[Any]) -> int:
        deadline = time.monotonic() + self._fetch_timeout  # includes time queued for a thread

        def load() -> Any:
            loaded_rows = Bitmap(len(keys))
            for scope, rows in _group_by_scope(keys).items():
                for row in self._load(scope, rows, keys, objects, deadline):
                    loaded_rows.set(row)
            loaded_keys = [key for row, key in enumerate(keys) if loaded_rows.test(row)]
            if loaded_keys:
                self._notify_keys_accessed(loaded_keys)
            return loaded_rows

        return self._submit("load", self._load_threads, self._load_event, load, lambda: Bitmap(len(keys)))

    def _load(self, scope: _Scope, rows: list[int], keys: list[Any], objects: list[Any], deadline: float) -> list[int]:
        """Copy locked objects from their leases and fetch the others. Returns the loaded rows."""
        loaded: list[int] = []
        missing: list[int] = []
        for row in rows:
            with self._lock:
                held = self._locks.get(keys[row])
                lock, index = held[-1] if held else (None, 0)
            if lock is not None and _copy_page(lock.lease, index, objects[row]):
                loaded.append(row)
            else:
                missing.append(row)

        by_shape: dict[tuple[str, int], list[int]] = {}
        for row in missing:
            by_shape.setdefault(_shape_of_object(objects[row]), []).append(row)

        for shape, batch in by_shape.items():
            hashes = [_hash_key(keys[row]) for row in batch]
            # After the deadline the timeout is 0, which fetches only resident pages.
            remaining = max(deadline - time.monotonic(), 0)
            try:
                ns = self._namespace(keys[batch[0]], *shape)
                counted = _counts_toward_hit_rate(scope)
                with self._client.fetch(ns, hashes, mode=Mode.SET, timeout=remaining, counted=counted) as lease:
                    loaded += [
                        row
                        for index, row in enumerate(batch)
                        if index < lease.rows and _copy_page(lease, index, objects[row])
                    ]
            except KvtierError as e:
                log_failure("load", e)
        return loaded

    def query_load_result(self, task_id: int) -> Any:
        return self._pop_result("load", task_id)

    # Deletion, status and shutdown.

    def delete(self, keys: list[Any]) -> None:
        """Delete objects synchronously. Nothing is deleted if the node is unreachable."""
        for scope, rows in _group_by_scope(keys).items():
            shape = self._find_shape(scope, None)
            if shape is None:
                continue

            batch = [keys[row] for row in rows]
            try:
                outcomes = self._client.drop(self._namespace(batch[0], *shape), [_hash_key(key) for key in batch])
            except KvtierError as e:
                log_failure("delete", e)
                continue

            removed_outcomes = (ItemOutcome.ACCEPTED, ItemOutcome.DEFERRED)
            dropped = [key for key, outcome in zip(batch, outcomes, strict=True) if outcome in removed_outcomes]
            if dropped:
                self._notify_keys_deleted(dropped, [shape[1]] * len(dropped))

    def get_memory_tags(self) -> Any:
        """Describe the medium. LMCache calls storage remote if other hosts share it, as in a cluster."""
        return MemoryTags(MemorySegment.STORAGE, MemoryResidency.REMOTE)

    def report_status(self) -> dict[str, Any]:
        with self._lock:
            return {
                "is_healthy": self._client.attached,
                "type": "kvtier",
                "socket": self._client.socket,
                "locked_keys": self._lock_count,
                "tasks": self._running_tasks,
                "failed_tasks": self.failed,
            }

    def close(self) -> None:
        """Wait for running tasks, release all locks and disconnect. Idempotent."""
        with self._lock:
            if self._closed:
                return
            self._closed = True

        for threads in (self._lookup_threads, self._load_threads, self._store_threads):
            threads.shutdown()
        with self._lock:
            held = [shared_lease for locks in self._locks.values() for shared_lease, _ in locks]
            self._locks.clear()
            self._lock_count = 0

        self._unlock(held)
        self._client.close()
        for event in (self._store_event, self._lookup_event, self._load_event):
            event.close()


def _counts_toward_hit_rate(scope: _Scope) -> bool:
    """Return whether this scope's calls count toward the node's hit rate.

    All ranks and groups read the same tokens, so only the first of each is counted.
    """
    _, kv_rank, group, _ = scope
    global_rank = (kv_rank >> 16) & 0xFF  # see ObjectKey.ComputeKVRank
    return global_rank == 0 and group == 0


def _scope_of(key: Any) -> _Scope:
    # LMCache knows a model only by its path, so one task may combine the keys of several of KServe's models.
    names = key.extra_attributes.get(MODEL_NAMES)
    served_name = served_part(names[0]) if names else ""
    return key.model_name, key.kv_rank, key.object_group_id, served_name


def _group_by_scope(keys: Sequence[Any]) -> dict[_Scope, list[int]]:
    """Group the indexes of keys by model, rank and object group."""
    rows_by_scope: dict[_Scope, list[int]] = {}
    for row, key in enumerate(keys):
        rows_by_scope.setdefault(_scope_of(key), []).append(row)
    return rows_by_scope


def _hash_key(key: Any) -> bytes:
    """Return a key's block hash. Per-user salts go here because the number of namespaces is limited."""
    raw = bytes(key.chunk_hash)
    salt = key.cache_salt.encode()
    if salt:
        return blake3.blake3(b"lmcache salt " + len(salt).to_bytes(4, "little") + salt + raw).digest()
    return raw if len(raw) == 32 else blake3.blake3(b"lmcache chunk " + raw).digest()


def _shape_of(shapes: Sequence[Any], dtypes: Sequence[Any]) -> tuple[str, int]:
    """Return a description of the tensors, such as "float16 2x4x256", and their total bytes."""
    size = sum(int(np.prod(tuple(shape))) * dtype.itemsize for shape, dtype in zip(shapes, dtypes, strict=True))
    descriptions = [
        f"{str(d).removeprefix('torch.')} {'x'.join(map(str, s))}" for s, d in zip(shapes, dtypes, strict=True)
    ]
    return " ".join(descriptions), size


def _shape_of_object(obj: Any) -> tuple[str, int]:
    shape, size = _shape_of(obj.get_shapes(), obj.get_dtypes())
    if obj.get_size() != size:
        raise InvalidError(
            f"object has {obj.get_size()} bytes but its tensors have {size}: serialized objects are not supported"
        )
    return shape, size


def _buffer(obj: Any, size: int) -> ByteArray:
    """Return a view of an object's memory."""
    buffer = np.frombuffer(obj.byte_array, np.uint8)
    if buffer.size < size:
        raise InvalidError(f"object of {size} bytes has a buffer of only {buffer.size}")
    return buffer[:size]


def _copy_page(lease: Lease, row: int, obj: Any) -> bool:
    """Copy a page into an object. Returns False if the page is missing, lost or no longer leased."""
    try:
        page = lease.page(row)
        if page is None:
            return False
        target = _buffer(obj, obj.get_size())
        if target.size != page.size:
            return False
        target[:] = page
        del page
        lease.check()
    except KvtierError as e:
        log_failure("load", e)
        return False
    return True


def check_interface(adapter: type) -> None:
    """Raise IncompatibleError if the installed LMCache's interface does not match the adapter."""
    parameters = set(inspect.signature(base.L2AdapterInterface.submit_lookup_and_lock_task).parameters)
    unknown = sorted(parameters - {"self", "keys", "group_layout_descs"})
    check_engine(adapter, LMCACHE, SUPPORTED_VERSIONS, [f"unknown lookup parameter {name}" for name in unknown])
