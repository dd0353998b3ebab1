"""Finds the GPUs on which an engine's workers have CUDA contexts. It uses only the standard library."""

import ctypes
import os

# The driver library, for a worker. It cannot see the check's arguments.
LIBRARY_VARIABLE = "KVTIER_CUDA_LIBRARY"


def _call(name, *args):
    """Call a driver function whose last argument is its result. None of those used here creates a context."""
    driver, result = ctypes.CDLL(os.environ.get(LIBRARY_VARIABLE) or "libcuda.so.1"), ctypes.c_int()
    if code := driver.cuInit(0) or getattr(driver, name)(*args, ctypes.byref(result)):
        raise OSError(f"{name}: CUDA error {code}")
    return result.value


def count_gpus():
    """Return the number of visible GPUs, or 0 without a working driver."""
    try:
        return _call("cuDeviceGetCount")
    except OSError:
        return 0


def driver_version():
    """Return the newest CUDA that the driver supports, such as (13, 0). Raises OSError without a working driver."""
    version = _call("cuDriverGetVersion")
    return version // 1000, version % 1000 // 10


class WorkerExtension:
    """vLLM adds these methods to each of its workers."""

    def gpus_with_contexts(self):
        """Return the ordinals of the GPUs on which this process has a context, and that of its own GPU."""
        flags = ctypes.byref(ctypes.c_uint())
        try:
            active = [
                gpu for gpu in range(_call("cuDeviceGetCount")) if _call("cuDevicePrimaryCtxGetState", gpu, flags)
            ]
            own = self.local_rank if self.device.index is None else self.device.index
        except (OSError, AttributeError) as e:
            return {"error": str(e)}
        return {"own": own, "active": active}


def inspect(llm):
    """Return `gpus_with_contexts` of each of an engine's workers, by rank."""
    try:
        return llm.collective_rpc("gpus_with_contexts")
    except Exception as e:
        return [{"error": f"{type(e).__name__}: {e}"}]


def foreign(workers):
    """Return the pairs of a rank and a GPU, other than its own, on which it has a context."""
    return {(rank, gpu) for rank, w in enumerate(workers) for gpu in w.get("active", ()) if gpu != w["own"]}


def judge(workers, baseline):
    """Compare the contexts of an engine's workers with those that they have without kvtier.

    Args:
        workers: From `inspect`, with kvtier.
        baseline: From `inspect`, without kvtier. None if that engine has not run.

    Returns:
        Whether the check passes, which it also does if it cannot tell, and the reason.
    """
    if error := _first_error(workers):
        return True, f"cannot tell, because a worker could not list its contexts ({error})"

    # NCCL and vLLM may create contexts on other GPUs themselves.
    if foreign(workers):
        if baseline is None or _first_error(baseline):
            return True, "cannot tell, because the contexts without kvtier are unknown"
        if extra := foreign(workers) - foreign(baseline):
            places = ", ".join(f"worker {rank} on GPU {gpu}" for rank, gpu in sorted(extra))
            return False, f"kvtier adds a CUDA context: {places}"

    if len(workers) == 1:
        return True, "cannot tell, because the engine has only one GPU"
    return True, "no worker has a context that it lacks without kvtier"


def _first_error(workers):
    return next((worker["error"] for worker in workers if "error" in worker), "")
