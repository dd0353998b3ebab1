"""Runs the CUDA build of PyTorch without a GPU, on testdata/recording_cuda.cpp. Import it before torch.

The library is loaded globally, so that its functions take precedence over NVIDIA's runtime.
LD_LIBRARY_PATH cannot do that, because PyTorch's RPATH names the directory of the real runtime.

The worker's GPU is not the first of the eight. The importing thread stands for the engine's.
"""

from __future__ import annotations

import ctypes
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

assert "torch" not in sys.modules, "import recording_cuda before torch"

_directory = tempfile.TemporaryDirectory()  # vLLM opens the library again by its path
_path = Path(_directory.name, "libcuda.so.1")
_source = Path(__file__).parents[1] / "testdata/recording_cuda.cpp"
_headers = [f"-I{Path(directory, 'nvidia/cu13/include')}" for directory in sys.path]
subprocess.run(
    ["g++", "-std=c++17", "-shared", "-fPIC", *_headers, f"-Wl,-soname,{_path.name}", "-o", _path, _source],
    check=True,
)
_library = ctypes.CDLL(str(_path), ctypes.RTLD_GLOBAL)
_library.recording_take_counts.restype = ctypes.c_char_p
_library.recording_registered_bytes.restype = ctypes.c_long
_library.recording_table_bytes.restype = ctypes.c_long

registered_bytes = _library.recording_registered_bytes
table_bytes = _library.recording_table_bytes  # the device memory that registrations take

import torch  # noqa: E402

GPU = torch.device("cuda", 3)


def start_engine_thread() -> None:
    """Prepare the calling thread as an engine prepares its own."""
    _library.recording_mark_engine_thread()
    torch.cuda.set_device(GPU)


start_engine_thread()


def configure(
    version: int = 13000,
    free_bytes: int = 8 << 30,
    read_only: bool = True,
    writable: bool = True,
    table_entry_bytes: int = 8,
    host_pointers: bool = True,
    host_page_tables: bool = False,
    expands_batches: bool = True,
) -> None:
    """Set the driver's behavior.

    Args:
        version: Its CUDA version.
        free_bytes: The device's free memory without any registration.
        read_only: Whether it registers read-only memory, which most real drivers refuse.
        writable: Whether it registers writable memory.
        table_entry_bytes: The device memory that it takes for each 4 KiB that is registered.
        host_pointers: Whether the device can use the host's addresses of registered memory, unlike on WSL2.
        host_page_tables: Whether the device uses the host's page tables, as a GB200 does.
        expands_batches: Whether each copy of a batch call takes a place in the queue. NVIDIA does not say.
    """
    for name, value in dict(locals()).items():
        _library.recording_set(name.encode(), ctypes.c_long(value))


def take_counts() -> Counter[str]:
    """Return what was recorded since the last call.

    Raises:
        AssertionError: A call was rejected, or the process has a context on another GPU.
    """
    lines = (line.split(" ", 1) for line in _library.recording_take_counts().decode().splitlines())
    counts = Counter({name: int(n) for n, name in lines})
    assert not [name for name in counts if name.startswith("rejected")], counts
    assert [ordinal for ordinal in range(8) if torch._C._cuda_hasPrimaryContext(ordinal)] == [GPU.index]
    return counts
