// A CUDA runtime and driver for eight H100s that counts kernels and copies but executes none.
// Device memory is address space only. See recording_cuda.py.
//
// It rejects calls that a real runtime accepts at a cost: one from a thread without a device, which
// creates a context on GPU 0; a wait or allocation that would invalidate a graph that the engine is
// capturing; and work beyond a stream's share of the queue, which blocks inside the driver.
//
// It defines the calls that the tests need. Other runtime calls reach NVIDIA's library, which fails
// for want of a driver. No function may succeed without setting its results: that library, and
// others that PyTorch loads, would crash on them.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <cstdio>
#include <cstring>
#include <map>
#include <mutex>
#include <string>

namespace {

const int device_count = 8;
const long max_queued = 512; // operations on one stream

struct Context {
  bool used_by_runtime; // which never releases it
  int retains;
};

// A stream's operations are numbered from 1. One finishes only when the host waits for it.
struct Stream {
  long queued, finished, last_copy;
};

struct Range {
  size_t size;
  bool on_device, read_only;
  long table_bytes;                // of device memory, for a registration
  std::map<void *, long> last_use; // by stream, the number of the last copy that used the range
};

// Never destroyed, because PyTorch calls in while the process exits.
struct State {
  std::recursive_mutex mutex;
  std::map<std::string, long> counts;
  std::map<std::string, long> settings{{"version", 13000}, {"free_bytes", 8L << 30}, {"read_only", 1},
                                       {"writable", 1}, {"table_entry_bytes", 8}, {"host_pointers", 1},
                                       {"host_page_tables", 0}, {"expands_batches", 1}};
  Context contexts[device_count]{};
  std::map<uintptr_t, Range> ranges;
  std::map<void *, std::pair<void *, long>> events; // the stream and number of each one's record
  std::map<void *, Stream> streams;
  long registered_bytes = 0, table_bytes = 0;
  uintptr_t handles = 0x1000;
} &state = *new State;

#define LOCK std::lock_guard<std::recursive_mutex> lock(state.mutex)

thread_local int context_depth;
thread_local int current_device = -1;
thread_local bool is_engine_thread; // which knows when it captures
thread_local int capture_mode = cudaStreamCaptureModeGlobal;
thread_local void *launch_stream;

cudaError_t count(const std::string &name, long n = 1) {
  LOCK;
  state.counts[name] += n;
  return cudaSuccess;
}

CUresult reject(const std::string &reason) {
  count("rejected: " + reason);
  return CUDA_ERROR_INVALID_VALUE;
}

// These return from a runtime call that the calling thread must not make.
#define NEED_DEVICE                                                                                  \
  if (current_device < 0) return (cudaError_t)reject(std::string(__func__) + " on a thread without a device")
#define MAY_BREAK_CAPTURE                                                                            \
  NEED_DEVICE;                                                                                       \
  if (!is_engine_thread && capture_mode != cudaStreamCaptureModeRelaxed)                             \
  return (cudaError_t)reject(std::string(__func__) + " in global capture mode")

// Queues an operation. The default stream is the model's, which has no limit here.
CUresult queue(void *handle) {
  LOCK;
  Stream &stream = state.streams[handle];
  return ++stream.queued - stream.finished > max_queued && handle ? reject("overfull queue") : CUDA_SUCCESS;
}

cudaError_t finish(void *handle, long number) {
  LOCK;
  Stream &stream = state.streams[handle];
  if (handle && stream.finished < number && number >= stream.last_copy) count("waits that leave no copy queued");
  stream.finished = std::max(stream.finished, number);
  return cudaSuccess;
}

cudaError_t launch(void *stream) {
  NEED_DEVICE;
  count("launches");
  return (cudaError_t)queue(stream);
}

template <class Handle> cudaError_t new_handle(Handle *handle) {
  LOCK;
  *handle = (Handle)(state.handles += 64);
  return cudaSuccess;
}

// Reserves aligned address space, at hint if that is free.
uintptr_t reserve(size_t size, int protection, uintptr_t hint = 0) {
  const uintptr_t align = 2 << 20;
  void *p = mmap((void *)hint, size + align, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  return ((uintptr_t)p + align - 1) & -align;
}

cudaError_t allocate(void **p, size_t size, bool on_device) {
  MAY_BREAK_CAPTURE;
  LOCK;
  *p = (void *)reserve(size, on_device ? PROT_NONE : PROT_READ | PROT_WRITE);
  state.ranges[(uintptr_t)*p] = {size, on_device};
  return cudaSuccess;
}

// Returns the one allocation or registration that contains the bytes, or null.
Range *find(uintptr_t address, size_t size) {
  auto next = state.ranges.upper_bound(address);
  if (next == state.ranges.begin()) return nullptr;
  auto &[start, range] = *--next;
  return address + size <= start + range.size ? &range : nullptr;
}

// Returns the permissions of the mapping that contains the bytes, such as "r--s", or "".
std::string permissions(uintptr_t address, size_t size) {
  FILE *maps = fopen("/proc/self/maps", "r");
  uintptr_t start, end;
  char text[5];
  std::string found;
  while (fscanf(maps, "%lx-%lx %4s%*[^\n]", &start, &end, text) == 3)
    if (start <= address && address + size <= end) found = text;
  fclose(maps);
  return found;
}

CUresult copy(uintptr_t target, uintptr_t source, size_t size, void *stream) {
  LOCK;
  Range *to = find(target, size), *from = find(source, size);
  if (!to || !from) return reject("copy of unregistered memory");
  if (to->read_only) return reject("copy to read-only memory");
  to->last_use[stream] = from->last_use[stream] = state.streams[stream].queued;
  state.streams[stream].last_copy = state.streams[stream].queued;
  count(!to->on_device ? "bytes to host" : from->on_device ? "bytes within device" : "bytes to device", size);
  return CUDA_SUCCESS;
}

} // namespace

extern "C" {

// Controls for tests.

void recording_set(const char *name, long value) {
  LOCK;
  state.settings.at(name) = value;
}

void recording_mark_engine_thread() { is_engine_thread = true; }

long recording_registered_bytes() {
  LOCK;
  return state.registered_bytes;
}

long recording_table_bytes() {
  LOCK;
  return state.table_bytes;
}

const char *recording_take_counts() {
  static std::string text;
  LOCK;
  text.clear();
  for (auto &[name, n] : state.counts) text += std::to_string(n) + " " + name + "\n";
  state.counts.clear();
  return text.c_str();
}

// The runtime: devices.

cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }
cudaError_t cudaGetDeviceCount(int *n) { return *n = device_count, cudaSuccess; }
cudaError_t cudaGetDevice(int *device) { return *device = std::max(current_device, 0), cudaSuccess; }
cudaError_t cudaDriverGetVersion(int *version) { return (cudaError_t)cuDriverGetVersion(version); }
cudaError_t cudaRuntimeGetVersion(int *version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaMemGetInfo(size_t *free, size_t *total) { return *free = *total = 80UL << 30, cudaSuccess; }

cudaError_t cudaSetDevice(int device) {
  LOCK;
  if (device < 0 || device >= device_count) return cudaErrorInvalidDevice;
  state.contexts[current_device = device].used_by_runtime = true;
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  NEED_DEVICE;
  return count("device synchronizations");
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *mode) {
  std::swap(*(int *)mode, capture_mode);
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *p, int) {
  *p = {};
  strcpy(p->name, "Recording H100");
  p->major = 9, p->totalGlobalMem = 80UL << 30, p->multiProcessorCount = 132, p->warpSize = 32;
  p->maxThreadsPerBlock = 1024, p->maxThreadsPerMultiProcessor = 2048, p->sharedMemPerBlock = 48 << 10;
  p->maxGridSize[0] = 0x7fffffff, p->maxGridSize[1] = p->maxGridSize[2] = 65535;
  p->maxThreadsDim[0] = p->maxThreadsDim[1] = 1024, p->maxThreadsDim[2] = 64;
  return cudaSuccess;
}

// The runtime: kernels, memory and copies.

unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, void *stream) { return launch_stream = stream, 0; }
int __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared, void **stream) {
  return *grid = *block = dim3(), *shared = 0, *stream = launch_stream, 0;
}
int __cudaGetKernel(const void **kernel, const void *function) { return *kernel = function, 0; }
int __cudaLaunchKernel(const void *, dim3, dim3, void **, size_t, cudaStream_t stream) { return launch(stream); }
cudaError_t cudaLaunchKernel(const void *, dim3, dim3, void **, size_t, cudaStream_t stream) { return launch(stream); }
cudaError_t cudaMemsetAsync(void *, int, size_t, cudaStream_t stream) { return launch(stream); }
cudaError_t cudaMalloc(void **p, size_t size) { return allocate(p, size, true); }
cudaError_t cudaHostAlloc(void **p, size_t size, unsigned) { return allocate(p, size, false); }

cudaError_t cudaFree(void *p) {
  LOCK;
  state.ranges.erase((uintptr_t)p);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *attributes, const void *p) {
  LOCK;
  Range *range = find((uintptr_t)p, 1);
  *attributes = {!range ? cudaMemoryTypeUnregistered : range->on_device ? cudaMemoryTypeDevice : cudaMemoryTypeHost};
  return cudaSuccess;
}

// Unlike the driver calls below, this accepts pageable memory, so that any PyTorch code can run.
cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  NEED_DEVICE;
  LOCK;
  count("copy calls");
  if (CUresult result = queue(stream)) return (cudaError_t)result;
  if (!find((uintptr_t)target, size) || !find((uintptr_t)source, size)) return count("pageable bytes", size);
  return (cudaError_t)copy((uintptr_t)target, (uintptr_t)source, size, stream);
}

// The runtime: streams and events.

cudaError_t cudaDeviceGetStreamPriorityRange(int *low, int *high) { return *low = 0, *high = -5, cudaSuccess; }
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
cudaError_t cudaEventElapsedTime(float *ms, cudaEvent_t, cudaEvent_t) { return *ms = 1, cudaSuccess; }
cudaError_t cudaEventDestroy(cudaEvent_t) { return cudaSuccess; }

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned, int) {
  NEED_DEVICE;
  return new_handle(stream);
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned) {
  NEED_DEVICE;
  return new_handle(event);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus *status) {
  return *status = cudaStreamCaptureStatusNone, cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status, unsigned long long *,
                                     cudaGraph_t *, const cudaGraphNode_t **, const cudaGraphEdgeData **, size_t *) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  NEED_DEVICE;
  LOCK;
  CUresult result = queue(stream);
  state.events[event] = {stream, state.streams[stream].queued};
  return (cudaError_t)result;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  MAY_BREAK_CAPTURE;
  LOCK;
  auto [stream, number] = state.events[event];
  return finish(stream, number);
}

// An engine polls instead of waiting. PyTorch's allocator also does, which must not hide a missing wait of ours.
cudaError_t cudaEventQuery(cudaEvent_t event) {
  LOCK;
  auto [stream, number] = state.events[event];
  if (is_engine_thread) state.streams[stream].finished = std::max(state.streams[stream].finished, number);
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  MAY_BREAK_CAPTURE;
  LOCK;
  return finish(stream, state.streams[stream].queued);
}

// The driver: devices and contexts.

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }
CUresult cuGetErrorString(CUresult, const char **text) { return *text = "recorded error", CUDA_SUCCESS; }
CUresult cuDriverGetVersion(int *version) { LOCK; return *version = state.settings["version"], CUDA_SUCCESS; }
CUresult cuCtxSetCurrent(CUcontext) { return CUDA_SUCCESS; }
CUresult cuCtxGetDevice(CUdevice *device) { return (CUresult)cudaGetDevice(device); }
CUresult cuCtxPushCurrent(CUcontext) { return context_depth++, CUDA_SUCCESS; }
CUresult cuCtxPopCurrent(CUcontext *context) { return context_depth--, cuCtxGetCurrent(context); }
CUresult cuCtxSynchronize() { return (CUresult)count("device synchronizations"); }

CUresult cuDeviceGet(CUdevice *device, int ordinal) {
  return *device = ordinal, ordinal < 0 || ordinal >= device_count ? reject("ordinal") : CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext *context) {
  return *context = current_device < 0 ? nullptr : (CUcontext)&state.contexts[current_device], CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) {
  LOCK;
  state.contexts[device].retains++;
  return *context = (CUcontext)&state.contexts[device], CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease(CUdevice device) {
  LOCK;
  state.contexts[device].retains--;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *active) {
  LOCK;
  Context &context = state.contexts[device];
  return *flags = 0, *active = context.used_by_runtime || context.retains, CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode *mode) {
  return (CUresult)cudaThreadExchangeStreamCaptureMode((cudaStreamCaptureMode *)mode);
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice) {
  LOCK;
  *value = attribute == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR ? 9 : 0;
  if (attribute == CU_DEVICE_ATTRIBUTE_READ_ONLY_HOST_REGISTER_SUPPORTED) *value = state.settings["read_only"];
  if (attribute == CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM) *value = state.settings["host_pointers"];
  if (attribute == CU_DEVICE_ATTRIBUTE_PAGEABLE_MEMORY_ACCESS_USES_HOST_PAGE_TABLES)
    *value = state.settings["host_page_tables"];
  return CUDA_SUCCESS;
}

CUresult cuMemGetInfo(size_t *free, size_t *total) {
  LOCK;
  *free = std::max(state.settings["free_bytes"] - state.table_bytes, 0L), *total = 80UL << 30;
  return CUDA_SUCCESS;
}

// The driver: virtual memory, for vLLM's extensible KV cache.

CUresult cuMemAddressFree(CUdeviceptr, size_t) { return CUDA_SUCCESS; }
CUresult cuMemRelease(CUmemGenericAllocationHandle) { return CUDA_SUCCESS; }
CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc *, size_t) { return CUDA_SUCCESS; }
CUresult cuMemUnmap(CUdeviceptr address, size_t) { return (CUresult)cudaFree((void *)address); }

CUresult cuMemGetAllocationGranularity(size_t *size, const CUmemAllocationProp *, CUmemAllocationGranularity_flags) {
  return *size = 2 << 20, CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr *address, size_t size, size_t, CUdeviceptr hint, unsigned long long) {
  return *address = reserve(size, PROT_NONE, hint), CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle *handle, size_t, const CUmemAllocationProp *, unsigned long long) {
  return (CUresult)new_handle(handle);
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t, CUmemGenericAllocationHandle, unsigned long long) {
  LOCK;
  state.ranges[address] = {size, true};
  return CUDA_SUCCESS;
}

CUresult cuMemExportToShareableHandle(void *, CUmemGenericAllocationHandle, CUmemAllocationHandleType, unsigned long long) {
  return CUDA_ERROR_NOT_SUPPORTED;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle *, void *, CUmemAllocationHandleType) {
  return CUDA_ERROR_NOT_SUPPORTED;
}

// The driver: registration and copies.

CUresult cuMemHostRegister(void *p, size_t size, unsigned flags) {
  LOCK;
  uintptr_t address = (uintptr_t)p;
  bool read_only = flags & CU_MEMHOSTREGISTER_READ_ONLY;
  std::string mode = permissions(address, size);
  auto next = state.ranges.lower_bound(address);
  if (!context_depth) return reject("no context");
  if (flags & ~(CU_MEMHOSTREGISTER_READ_ONLY | CU_MEMHOSTREGISTER_PORTABLE | CU_MEMHOSTREGISTER_DEVICEMAP))
    return reject("registration flags");
  if (mode[0] != 'r') return reject("registration of unmapped memory");
  if (mode[1] != 'w' && !read_only) return reject("writable registration of read-only memory");
  if (find(address, 1) || (next != state.ranges.end() && next->first < address + size))
    return reject("overlapping registration");
  if (!state.settings[read_only ? "read_only" : "writable"]) return CUDA_ERROR_NOT_SUPPORTED;

  // The device maps host memory in pages of 4 KiB, and keeps the page tables in its own memory.
  long table_bytes = state.settings["host_page_tables"] ? 0 : size / 4096 * state.settings["table_entry_bytes"];
  if (state.table_bytes + table_bytes > state.settings["free_bytes"]) return CUDA_ERROR_OUT_OF_MEMORY;

  count(read_only ? "read-only registrations" : "writable registrations");
  state.ranges[address] = {size, false, read_only, table_bytes};
  state.table_bytes += table_bytes;
  state.registered_bytes += size;
  return CUDA_SUCCESS;
}

CUresult cuMemHostUnregister(void *p) {
  LOCK;
  auto found = state.ranges.find((uintptr_t)p);
  if (found == state.ranges.end()) return reject("unregistration of unregistered memory");
  Range &range = found->second;
  if (permissions(found->first, range.size).empty()) return reject("unregistration of unmapped memory");
  for (auto [stream, number] : range.last_use)
    if (number > state.streams[stream].finished) return reject("unregistration during a copy");

  count("unregistrations");
  state.table_bytes -= range.table_bytes;
  state.registered_bytes -= range.size;
  state.ranges.erase(found);
  return CUDA_SUCCESS;
}

CUresult cuMemcpyAsync(CUdeviceptr target, CUdeviceptr source, size_t size, CUstream stream) {
  count("copy calls");
  if (!context_depth) return reject("no context");
  if (CUresult result = queue(stream)) return result;
  return copy(target, source, size, stream);
}

// The form of CUDA 12.8. CUDA 13 removed the argument before the stream.
#undef cuMemcpyBatchAsync
CUresult cuMemcpyBatchAsync(CUdeviceptr *targets, CUdeviceptr *sources, size_t *sizes, size_t n,
                            CUmemcpyAttributes *attributes, size_t *firsts, size_t attribute_count, size_t *,
                            CUstream stream) {
  count("copy calls");
  if (!context_depth || !stream) return reject("no context or stream");
  if (!n || attribute_count != 1 || firsts[0] || attributes->flags ||
      attributes->srcAccessOrder != CU_MEMCPY_SRC_ACCESS_ORDER_STREAM)
    return reject("batch attributes");

  // The copies of a batch run in any order.
  std::multimap<CUdeviceptr, size_t> written;
  for (size_t i = 0; i < n; i++) written.emplace(targets[i], sizes[i]);
  CUdeviceptr end = 0;
  for (auto [start, size] : written) {
    if (start < end) return reject("overlapping copies");
    end = start + size;
  }

  LOCK;
  for (size_t i = 0; i < n; i++) {
    if (i == 0 || state.settings["expands_batches"])
      if (CUresult result = queue(stream)) return result;
    if (CUresult result = copy(targets[i], sources[i], sizes[i], stream)) return result;
    bool uses_host = !find(targets[i], 1)->on_device || !find(sources[i], 1)->on_device;
    if (uses_host && !state.settings["host_pointers"]) return reject("host address in a batch");
  }
  return CUDA_SUCCESS;
}

CUresult cuGetProcAddress(const char *name, void **function, int version, cuuint64_t, CUdriverProcAddressQueryResult *status) {
  LOCK;
  void *self = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  *function = dlsym(self, (std::string(name) + "_v2").c_str());
  if (!*function) *function = dlsym(self, name);
  if (version > state.settings["version"]) *function = nullptr;
  if (status) *status = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  return CUDA_SUCCESS;
}

// PyTorch insists on finding many driver functions that it can do without.
cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult *status) {
  cuGetProcAddress(name, function, 0, 0, nullptr);
  if (!*function) *function = (void *)+[] { return CUDA_ERROR_NOT_SUPPORTED; };
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

} // extern "C"
