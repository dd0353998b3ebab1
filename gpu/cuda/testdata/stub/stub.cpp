// A fake libcuda.so.1 for tests. Device memory is backed by memfds, and the CPU cannot access it.
// Each device has its own context, whose streams, events, kernels and memory no other can use.
// Streams are lazy: nothing runs until it is observed, so missing synchronization shows up as wrong
// bytes. Addresses are checked both when work is queued and when it runs. Tests can inject errors
// and implicit device synchronization, and count live resources.
//
// Kernels run as C++. Of their PTX, only the header and the parameter lists are checked.
// It does not model timing, the memory model, races between blocks or driver bugs.
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "simt.hpp"

typedef unsigned long long u64;
typedef unsigned int u32;
typedef u64 Ptr;

enum { OK = 0, INVALID = 1, NO_MEMORY = 2, NOT_INITIALIZED = 3, NO_DEVICE = 100, BAD_DEVICE = 101, BAD_CONTEXT = 201, NO_BINARY = 209, BAD_PTX = 218,
       BAD_HANDLE = 400, NOT_FOUND = 500, NOT_READY = 600, ILLEGAL_ADDRESS = 700, ALREADY_REGISTERED = 712, NOT_SUPPORTED = 801, CAPTURING = 900, UNKNOWN = 999 };

#define API extern "C" __attribute__((visibility("default")))

namespace {

const int max_devices = 16, every_device = -1;

// Context is the primary context of a device. Its index in `contexts` is the device's ordinal.
struct Context {
  long retains, cost; // cost is the memory that it occupies while it is retained
  long used_bytes;    // by this process, including cost
};
struct Stream;
struct Event {
  int device;
  Stream *stream = nullptr;
  u64 at = 0; // completes once the stream has finished this many operations
};
struct Op {
  std::function<int()> run; // OK or an error
};
struct Stream {
  int device;
  std::deque<Op> queue;
  u64 queued = 0, done = 0;
};
struct Range {
  u64 size = 0;
  int device = every_device; // the one that may use it
  bool accessible = true, read_only = false;
  char kind = 'a'; // a: cuMemAlloc, r: registered, v: mapped, i: imported by IPC handle
  int fd = -1; // cuMemAlloc only
  ino_t memory = 0; // IPC imports only
  int opens = 0; // IPC reference count
};
struct Handle {
  int fd;
  u64 size;
  int device;
  bool imported = false, released = false;
  int maps = 0;
};
struct Function {
  int device;
  std::string name;
  std::vector<size_t> param_bytes; // as the PTX declares them
};
struct Module {
  int device;
  std::string text;
  std::map<std::string, Function> functions;
};

// Sticky errors, after which every call fails.
const std::set<int> sticky_codes{214, 220, 226, ILLEGAL_ADDRESS, 702, 709, 710, 714, 715, 716, 717, 718, 719, 810, 911};

std::recursive_mutex lock_;
// Settings for stub_set:
//   - devices, version, memory, compute: the reported device count, driver version, memory size and
//     major compute capability.
//   - first=n: the first n devices of the machine are hidden from this process.
//   - batch=0, vmm=0, fd=0, readonly=0: no batched copies, virtual memory management, exportable
//     descriptors or read-only registration of host memory.
//   - cpu=1: the CPU can access device memory, for tests that stand in for kernels.
//   - eager=1: work runs as soon as it is queued.
//   - wait=1: calls that may synchronize the device always do.
//   - capture=1: a graph capture is active in global mode.
//   - stall=s: the stream with handle s runs nothing.
//   - pace=n: a stream advances by n operations per query.
//
// CUDA_STUB_DEVICES, CUDA_STUB_FIRST, CUDA_STUB_MEMORY (in bytes), CUDA_STUB_VMM and CUDA_STUB_CPU
// configure other processes. Those with the same directory in CUDA_STUB_MACHINE share their memory.
long from_env(const char *name, long otherwise) {
  const char *v = getenv(name);
  return v ? atol(v) : otherwise;
}
const std::map<std::string, long> defaults{{"devices", from_env("CUDA_STUB_DEVICES", 1)}, {"version", 12080}, {"memory", from_env("CUDA_STUB_MEMORY", 1l << 30)}, {"first", from_env("CUDA_STUB_FIRST", 0)},
  {"cpu", from_env("CUDA_STUB_CPU", 0)}, {"readonly", from_env("CUDA_STUB_READONLY", 1)}, {"batch", 1}, {"vmm", from_env("CUDA_STUB_VMM", 1)}, {"fd", 1}, {"eager", 0}, {"wait", 0}, {"capture", 0}, {"pace", 0}, {"stall", 0}, {"compute", 9}};
std::map<std::string, long> settings = defaults;
struct Fault {
  std::string call;
  long countdown;
  int code;
};
std::vector<Fault> faults;
std::map<std::string, long> calls;
bool initialized;
int sticky_error;
std::string last_failure;
std::map<Ptr, Range> ranges;
std::map<Ptr, u64> reserved;
std::set<Handle *> handles;
std::map<Ptr, Handle *> mappings;
std::set<Stream *> streams;
std::set<Event *> events;
std::set<Module *> modules;
Context contexts[max_devices];
int active_device; // of the call or the queued operation that is running
thread_local Context *current_context;
thread_local std::vector<Context *> context_stack; // what was current before each push
thread_local int capture_mode; // 0 global, 1 of this thread, 2 relaxed

// breaks_capture reports whether a call invalidates an active graph capture. Synchronization always
// does. Memory and context calls do unless the thread is in relaxed mode.
bool breaks_capture(const std::string &name) {
  if (name == "cuCtxSynchronize") return true;
  bool queued = name.find("Async") != name.npos;
  return capture_mode != 2 && !queued && (name.find("cuMem") == 0 || name.find("PrimaryCtx") != name.npos);
}

// The precondition of a call. Each includes the ones before it.
enum Precondition {
  NEED_NOTHING,
  NEED_INIT,    // cuInit has been called
  NEED_CONTEXT, // a live context is current
  NEED_HEALTHY, // there is no sticky error
};

// begin counts a call and returns the error that it must fail with, or OK.
int begin(const char *name, Precondition need) {
  calls[name]++;
  for (auto &f : faults)
    if (f.call == name && f.countdown > 0 && --f.countdown == 0) {
      if (sticky_codes.count(f.code)) sticky_error = f.code;
      return f.code;
    }
  if (need >= NEED_INIT && !initialized) return NOT_INITIALIZED;
  if (need >= NEED_CONTEXT && (!current_context || !current_context->retains)) return BAD_CONTEXT;
  if (current_context) active_device = (int)(current_context - contexts);
  if (need >= NEED_HEALTHY && sticky_error) return sticky_error;
  if (settings["capture"] && breaks_capture(name)) return calls["broken captures"]++, CAPTURING;
  return OK;
}

// BEGIN starts an API function: it takes the lock, and returns early if the call must fail.
#define BEGIN(need)                                    \
  std::lock_guard<std::recursive_mutex> guard(lock_); \
  if (int e = begin(__func__, need)) return e;

// owns reports whether x is a live object of the active device.
template <class T> bool owns(const std::set<T *> &live, T *x) { return live.count(x) && x->device == active_device; }

// is_mapped reports whether n bytes at p are mapped on the active device, and writable if write is set.
bool is_mapped(Ptr p, u64 n, bool write) {
  while (n > 0) {
    auto i = ranges.upper_bound(p);
    if (i == ranges.begin()) return false;
    --i;
    u64 offset = p - i->first;
    if (offset >= i->second.size || !i->second.accessible || (write && i->second.read_only)) return false;
    if (i->second.device != every_device && i->second.device != active_device) return false;
    u64 bytes_left = i->second.size - offset;
    if (bytes_left >= n) return true;
    p += bytes_left, n -= bytes_left;
  }
  return true;
}

// set_cpu_access opens or closes the device memory within n bytes at p to the CPU. It is open only
// while the stub does the device's work.
void set_cpu_access(Ptr p, u64 n, bool open) {
  auto i = ranges.upper_bound(p);
  for (i = i == ranges.begin() ? i : std::prev(i); i != ranges.end() && i->first < p + n; ++i) {
    const Range &r = i->second;
    Ptr from = std::max(p, i->first) / getpagesize() * getpagesize(), to = std::min(p + n, i->first + r.size);
    int access = r.read_only ? PROT_READ : PROT_READ | PROT_WRITE;
    if (r.kind != 'r' && from < to) mprotect((void *)from, to - from, r.accessible && (open || settings["cpu"]) ? access : PROT_NONE);
  }
}

// Exposed gives the CPU access to device memory for its lifetime.
struct Exposed {
  Ptr p;
  u64 n;
  Exposed(Ptr p, u64 n) : p(p), n(n) { set_cpu_access(p, n, true); }
  ~Exposed() { set_cpu_access(p, n, false); }
};

// add_range records memory of the active device.
Range &add_range(Ptr p, u64 n, char kind) {
  Range &r = ranges[p];
  r.size = n, r.kind = kind, r.device = active_device;
  set_cpu_access(p, n, false);
  return r;
}

// raise_illegal_address fails the context permanently, as a bad access on the device does.
int raise_illegal_address(const char *what) {
  sticky_error = ILLEGAL_ADDRESS;
  last_failure = what;
  return sticky_error;
}

// advance runs s until it has completed `to` operations or is blocked.
void advance(Stream *s, u64 to) {
  if (settings["stall"] == (long)s) return;
  int caller = std::exchange(active_device, s->device);
  while (s->done < to && !sticky_error && !s->queue.empty()) {
    s->queue.front().run();
    s->queue.pop_front();
    s->done++;
  }
  active_device = caller;
}

// yield_lock briefly releases the lock, which the caller holds exactly once.
void yield_lock() {
  int caller = active_device;
  lock_.unlock();
  usleep(50);
  lock_.lock();
  active_device = caller;
}

// run_until_idle runs all runnable work and reports whether none is left.
bool run_until_idle() {
  for (auto s : streams) advance(s, s->queued);
  for (auto s : streams)
    if (!s->queue.empty()) return false;
  return true;
}

// maybe_synchronize waits for all streams, as the real driver may when it allocates, frees, loads a
// kernel or creates a stream.
void maybe_synchronize() {
  while (settings["wait"] && !sticky_error && !run_until_idle()) yield_lock();
}

void synchronize() {
  while (!sticky_error && !run_until_idle()) yield_lock();
}

const size_t max_queue = 1024; // per stream; the driver blocks beyond it

// queue appends an operation to s, and blocks while its queue is full.
int queue(Stream *s, std::function<int()> run) {
  if (!owns(streams, s)) return BAD_HANDLE;
  while (s->queue.size() >= max_queue && !sticky_error) {
    advance(s, s->queued);
    if (s->queue.size() >= max_queue) yield_lock();
  }
  if (s->queue.empty()) calls["idle streams"]++; // the queue was empty
  s->queue.push_back({run});
  s->queued++;
  if (settings["eager"]) advance(s, s->queued);
  return OK;
}

// observe runs s up to operation `at`, and returns OK, NOT_READY or the sticky error.
int observe(Stream *s, u64 at) {
  u64 pace = (u64)settings["pace"];
  advance(s, pace ? std::min(at, s->done + pace) : at);
  if (sticky_error) return sticky_error;
  return s->done >= at ? OK : NOT_READY;
}

u64 granularity = 2 << 20;

// A process publishes its use of each device as the size of the file MACHINE/DEVICE.PID.
const char *machine = getenv("CUDA_STUB_MACHINE");

// free_bytes returns the memory of a device that no live process uses.
long free_bytes(int device) {
  long used = contexts[device].used_bytes;
  if (DIR *dir = machine ? opendir(machine) : nullptr) {
    while (dirent *e = readdir(dir)) {
      int id, pid;
      struct stat st;
      bool other = sscanf(e->d_name, "%d.%d", &id, &pid) == 2 && id == settings["first"] + device && pid != getpid();
      if (other && kill(pid, 0) == 0 && fstatat(dirfd(dir), e->d_name, &st, 0) == 0) used += st.st_size;
    }
    closedir(dir);
  }
  return std::max(0l, settings["memory"] - used);
}

// charge_memory accounts for n bytes of a device's memory, and reports whether they fit. A negative
// n frees them.
bool charge_memory(int device, long n) {
  if (n > free_bytes(device)) return false;
  contexts[device].used_bytes += n;
  if (!machine) return true;
  std::string path = std::string(machine) + "/" + std::to_string(settings["first"] + device) + "." + std::to_string(getpid());
  close(open(path.c_str(), O_CREAT | O_WRONLY | O_CLOEXEC, 0600));
  return truncate(path.c_str(), contexts[device].used_bytes) == 0;
}

bool is_visible(long device) { return device >= 0 && device < settings["devices"]; }

// host_allows reports whether this process has mapped n bytes at p readable, and writable if write is set.
bool host_allows(Ptr p, u64 n, bool write) {
  FILE *maps = fopen("/proc/self/maps", "re");
  Ptr end = p + n, from, to;
  char access[5];
  while (p < end && fscanf(maps, "%llx-%llx %4s%*[^\n]", &from, &to, access) == 3)
    if (from <= p && p < to && access[0] == 'r' && (!write || access[1] == 'w')) p = to;
  fclose(maps);
  return p >= end;
}

} // namespace

// Control functions that the tests call.

API void stub_set(const char *key, long value) {
  std::lock_guard<std::recursive_mutex> guard(lock_);
  settings[key] = value;
}

API void stub_fail(const char *call, long nth, int code) {
  std::lock_guard<std::recursive_mutex> guard(lock_);
  faults.push_back({call, nth, code});
}

API long stub_count(const char *what) {
  std::lock_guard<std::recursive_mutex> guard(lock_);
  std::string w = what;
  if (w == "ranges") return (long)ranges.size();
  if (w == "reserved") return (long)reserved.size();
  if (w == "handles") return (long)handles.size();
  if (w == "streams") return (long)streams.size();
  if (w == "events") return (long)events.size();
  if (w == "modules") return (long)modules.size();
  long retains = 0, used = 0;
  for (auto &c : contexts) retains += c.retains, used += c.used_bytes;
  if (w == "contexts") return retains;
  if (w == "used") return used;
  return calls[w];
}

API const char *stub_failure() { return last_failure.c_str(); }

// stub_reset clears settings, faults, counters and sticky errors, but keeps live resources.
API void stub_reset() {
  std::lock_guard<std::recursive_mutex> guard(lock_);
  settings = defaults;
  faults.clear();
  calls.clear();
  sticky_error = 0;
  last_failure.clear();
}

// Devices and contexts.

API int cuInit(u32) {
  BEGIN(NEED_NOTHING)
  if (settings["devices"] == 0) return NO_DEVICE;
  initialized = true;
  return OK;
}

API int cuDriverGetVersion(int *v) {
  BEGIN(NEED_NOTHING)
  *v = (int)settings["version"];
  return OK;
}

API int cuDeviceGetCount(int *n) {
  BEGIN(NEED_INIT)
  *n = (int)settings["devices"];
  return OK;
}

API int cuDeviceGet(int *d, int ordinal) {
  BEGIN(NEED_INIT)
  if (!is_visible(ordinal)) return BAD_DEVICE;
  *d = ordinal;
  return OK;
}

API int cuDeviceGetName(char *name, int len, int d) {
  BEGIN(NEED_INIT)
  snprintf(name, (size_t)len, "Stub GPU %ld", settings["first"] + d);
  return OK;
}

API int cuDeviceGetUuid_v2(unsigned char *uuid, int d) {
  BEGIN(NEED_INIT)
  for (int i = 0; i < 16; i++) uuid[i] = (unsigned char)(0x40 + settings["first"] + d + i);
  return OK;
}

API int cuDeviceTotalMem_v2(size_t *n, int) {
  BEGIN(NEED_INIT)
  *n = (size_t)settings["memory"];
  return OK;
}

API int cuDeviceGetAttribute(int *v, int attribute, int) {
  BEGIN(NEED_INIT)
  switch (attribute) {
  case 16: *v = 4; break; // multiprocessors
  case 75: *v = (int)settings["compute"]; break;
  case 76: *v = 0; break; // minor compute capability
  case 91: *v = 1; break; // the device can use host addresses of registered memory
  case 102: *v = (int)settings["vmm"]; break;
  case 103: *v = (int)settings["fd"]; break;
  case 113: *v = (int)settings["readonly"]; break;
  default: *v = 0;
  }
  return OK;
}

API int cuDeviceCanAccessPeer(int *can, int a, int b) {
  BEGIN(NEED_INIT)
  *can = a != b;
  return OK;
}

API int cuDevicePrimaryCtxRetain(Context **ctx, int d) {
  BEGIN(NEED_INIT)
  if (!is_visible(d)) return BAD_DEVICE;
  Context &c = contexts[d];
  if (!c.retains) {
    c.cost = settings["memory"] / 128; // like 0.6 GiB of 80
    if (!charge_memory(d, c.cost)) return NO_MEMORY;
  }
  c.retains++;
  *ctx = &c;
  return OK;
}

API int cuDevicePrimaryCtxRelease_v2(int d) {
  BEGIN(NEED_INIT)
  if (d < 0 || d >= max_devices || !contexts[d].retains) return INVALID;
  if (!--contexts[d].retains) charge_memory(d, -contexts[d].cost);
  return OK;
}

API int cuDevicePrimaryCtxGetState(int d, u32 *flags, int *active) {
  BEGIN(NEED_INIT)
  if (!is_visible(d)) return BAD_DEVICE;
  *flags = 0;
  *active = contexts[d].retains > 0;
  return OK;
}

API int cuCtxSetCurrent(Context *ctx) {
  BEGIN(NEED_INIT)
  current_context = ctx;
  return OK;
}

API int cuCtxPushCurrent_v2(Context *ctx) {
  BEGIN(NEED_INIT)
  if (ctx < contexts || ctx >= contexts + max_devices) return BAD_CONTEXT;
  context_stack.push_back(current_context);
  current_context = ctx;
  return OK;
}

API int cuCtxPopCurrent_v2(Context **ctx) {
  BEGIN(NEED_INIT)
  if (context_stack.empty()) return BAD_CONTEXT;
  *ctx = current_context;
  current_context = context_stack.back();
  context_stack.pop_back();
  return OK;
}

API int cuThreadExchangeStreamCaptureMode(int *mode) {
  BEGIN(NEED_INIT)
  if (*mode < 0 || *mode > 2) return INVALID;
  std::swap(*mode, capture_mode);
  return OK;
}

API int cuCtxSynchronize() {
  BEGIN(NEED_HEALTHY)
  synchronize();
  return sticky_error;
}

API int cuGetErrorName(int code, const char **name) {
  static thread_local char text[32];
  snprintf(text, sizeof text, "STUB_ERROR_%d", code);
  *name = text;
  return OK;
}

// Memory.

API int cuMemGetInfo_v2(size_t *free, size_t *total) {
  BEGIN(NEED_HEALTHY)
  *total = (size_t)settings["memory"];
  *free = (size_t)free_bytes(active_device);
  return OK;
}

API int cuMemAlloc_v2(Ptr *p, size_t n) {
  BEGIN(NEED_HEALTHY)
  maybe_synchronize();
  if (n == 0) return INVALID;
  if (!charge_memory(active_device, (long)n)) return NO_MEMORY;
  int fd = memfd_create("stub", MFD_CLOEXEC); // a memfd, so that IPC handles can share it
  if (fd < 0 || ftruncate(fd, (off_t)n)) return NO_MEMORY;
  void *m = mmap(nullptr, n, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  if (m == MAP_FAILED) return NO_MEMORY;
  memset(m, 0xa5, n);
  add_range((Ptr)m, n, 'a').fd = fd;
  *p = (Ptr)m;
  return OK;
}

API int cuMemFree_v2(Ptr p) {
  BEGIN(NEED_CONTEXT)
  maybe_synchronize();
  auto i = ranges.find(p);
  if (i == ranges.end() || i->second.kind != 'a') return INVALID;
  charge_memory(i->second.device, -(long)i->second.size);
  munmap((void *)p, i->second.size);
  close(i->second.fd);
  ranges.erase(i);
  return sticky_error;
}

struct IpcHandle {
  u64 pid, fd, size, device, rest[4];
};
API int cuIpcGetMemHandle(IpcHandle *out, Ptr p) {
  BEGIN(NEED_HEALTHY)
  auto i = ranges.upper_bound(p); // a handle covers the whole allocation
  if (i == ranges.begin() || p - (--i)->first >= i->second.size || i->second.kind != 'a') return INVALID;
  *out = IpcHandle{(u64)getpid(), (u64)i->second.fd, i->second.size, (u64)(settings["first"] + i->second.device), {1, 2, 3, 4}};
  return OK;
}

API int cuIpcOpenMemHandle_v2(Ptr *p, IpcHandle h, u32 flags) {
  BEGIN(NEED_HEALTHY)
  if (flags != 1 || h.rest[0] != 1 || h.rest[3] != 4) return INVALID; // the struct was passed with the wrong ABI
  if ((long)h.device != settings["first"] + active_device) return BAD_DEVICE;
  char path[64];
  snprintf(path, sizeof path, "/proc/%llu/fd/%llu", (unsigned long long)h.pid, (unsigned long long)h.fd);
  int fd = open(path, O_RDWR | O_CLOEXEC);
  struct stat st;
  if (fd < 0 || fstat(fd, &st)) return INVALID;
  for (auto &r : ranges)
    if (r.second.memory == st.st_ino) { // mapped once, and counted
      close(fd);
      r.second.opens++;
      *p = r.first;
      return OK;
    }
  void *m = mmap(nullptr, h.size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (m == MAP_FAILED) return INVALID;
  Range &r = add_range((Ptr)m, h.size, 'i');
  r.memory = st.st_ino;
  r.opens = 1;
  *p = (Ptr)m;
  return OK;
}

API int cuIpcCloseMemHandle(Ptr p) {
  BEGIN(NEED_CONTEXT)
  maybe_synchronize();
  auto i = ranges.find(p);
  if (i == ranges.end() || i->second.kind != 'i') return INVALID;
  if (--i->second.opens > 0) return sticky_error;
  munmap((void *)p, i->second.size);
  ranges.erase(i);
  return sticky_error;
}

API int cuMemGetAddressRange_v2(Ptr *base, size_t *n, Ptr p) {
  BEGIN(NEED_HEALTHY)
  auto i = ranges.upper_bound(p);
  if (i == ranges.begin() || p - (--i)->first >= i->second.size) return NOT_FOUND;
  *base = i->first;
  *n = i->second.size;
  return OK;
}

API int cuMemHostRegister_v2(Ptr p, size_t n, u32 flags) {
  BEGIN(NEED_HEALTHY)
  maybe_synchronize();
  const u32 portable = 1, device_map = 2, read_only = 8;
  if (n == 0 || n % getpagesize() || flags & ~(portable | device_map | read_only)) return INVALID;
  if (flags & read_only && !settings["readonly"]) return NOT_SUPPORTED;
  auto next = ranges.lower_bound(p + n);
  if (next != ranges.begin() && (--next)->first + next->second.size > p) return next->second.kind == 'r' ? ALREADY_REGISTERED : INVALID;
  if (!host_allows(p, n, !(flags & read_only))) return INVALID;
  Range &r = add_range(p, n, 'r');
  r.read_only = flags & read_only;
  if (flags & portable) r.device = every_device;
  return OK;
}

API int cuMemHostUnregister(void *p) {
  BEGIN(NEED_CONTEXT)
  maybe_synchronize();
  auto i = ranges.find((Ptr)p);
  if (i == ranges.end() || i->second.kind != 'r') return INVALID;
  ranges.erase(i);
  return sticky_error;
}

API int cuMemHostGetDevicePointer_v2(Ptr *d, void *p, u32) {
  BEGIN(NEED_HEALTHY)
  auto i = ranges.find((Ptr)p);
  if (i == ranges.end() || i->second.kind != 'r') return INVALID;
  *d = (Ptr)p;
  return OK;
}

struct Location {
  int type, id;
};
struct AllocProp {
  int type, handle_types;
  Location location;
  void *win32;
  unsigned char flags[8];
};
struct AccessDesc {
  Location location;
  int flags;
};
static_assert(sizeof(AllocProp) == 32 && sizeof(AccessDesc) == 12, "sizes of the driver API");

API int cuMemGetAllocationGranularity(size_t *g, const AllocProp *, int) {
  BEGIN(NEED_HEALTHY)
  *g = granularity;
  return OK;
}

API int cuMemCreate(u64 *out, size_t n, const AllocProp *prop, u64 flags) {
  BEGIN(NEED_HEALTHY)
  maybe_synchronize();
  if (n == 0 || n % granularity || prop->type != 1 || prop->location.type != 1 || flags) return INVALID;
  if (prop->handle_types & ~1) return NOT_SUPPORTED;
  int device = prop->location.id;
  if (!is_visible(device)) return BAD_DEVICE;
  if (!charge_memory(device, (long)n)) return NO_MEMORY;
  int fd = memfd_create(("stub-device-memory-" + std::to_string(settings["first"] + device)).c_str(), MFD_CLOEXEC);
  if (fd < 0 || ftruncate(fd, (off_t)n)) return NO_MEMORY;
  void *m = mmap(nullptr, n, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  if (m == MAP_FAILED) return NO_MEMORY;
  memset(m, 0xa5, n);
  munmap(m, n);
  auto h = new Handle{fd, n, device};
  handles.insert(h);
  *out = (u64)h;
  return OK;
}
// free_if_unused frees h once it is released and no longer mapped.
static void free_if_unused(Handle *h) {
  if (!h->released || h->maps) return;
  if (!h->imported) charge_memory(h->device, -(long)h->size);
  close(h->fd);
  handles.erase(h);
  delete h;
}

API int cuMemRelease(u64 handle) {
  BEGIN(NEED_CONTEXT)
  auto h = (Handle *)handle;
  if (!handles.count(h) || h->released) return INVALID;
  h->released = true;
  free_if_unused(h);
  return OK;
}

// A reservation is at its hint if that range is free. Otherwise it is about 128 TiB below the memory
// from cuMemAlloc, as has been observed with NVIDIA's driver.
API int cuMemAddressReserve(Ptr *p, size_t n, size_t alignment, Ptr hint, u64 flags) {
  BEGIN(NEED_HEALTHY)
  if (n == 0 || n % granularity || hint % granularity || alignment & (alignment - 1) || flags) return INVALID;
  auto reserve_at = [&](Ptr at) {
    void *m = mmap((void *)at, n, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (m != MAP_FAILED && (Ptr)m != at) munmap(m, n);
    return (Ptr)m == at;
  };
  *p = hint;
  for (Ptr low = 0x302000000; !*p || !reserve_at(*p); low += n) {
    if (low >= 1ull << 44) return NO_MEMORY;
    *p = low;
  }
  reserved[*p] = n;
  return OK;
}

API int cuMemAddressFree(Ptr p, size_t n) {
  BEGIN(NEED_CONTEXT)
  auto i = reserved.find(p);
  if (i == reserved.end() || i->second != n) return INVALID;
  for (auto &m : mappings)
    if (m.first >= p && m.first < p + n) return INVALID;
  munmap((void *)p, n);
  reserved.erase(i);
  return OK;
}

API int cuMemMap(Ptr p, size_t n, size_t offset, u64 handle, u64) {
  BEGIN(NEED_HEALTHY)
  auto h = (Handle *)handle;
  auto i = reserved.upper_bound(p);
  if (!handles.count(h) || offset || n == 0 || n > h->size || n % granularity || p % granularity || i == reserved.begin()) return INVALID;
  --i;
  if (p + n > i->first + i->second) return INVALID;
  auto next = ranges.lower_bound(p + n); // never replace an existing mapping
  if (next != ranges.begin() && (--next)->first + next->second.size > p) return INVALID;
  if (mmap((void *)p, n, PROT_NONE, MAP_SHARED | MAP_FIXED, h->fd, 0) == MAP_FAILED) return NO_MEMORY;
  mappings[p] = h;
  h->maps++;
  Range r;
  r.size = n;
  r.accessible = false;
  r.kind = 'v';
  r.device = h->device;
  ranges[p] = r;
  return OK;
}

API int cuMemUnmap(Ptr p, size_t n) {
  BEGIN(NEED_CONTEXT)
  maybe_synchronize();
  auto i = ranges.find(p);
  if (i == ranges.end() || i->second.kind != 'v' || i->second.size != n) return INVALID;
  mmap((void *)p, n, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED, -1, 0);
  auto h = mappings[p];
  mappings.erase(p);
  ranges.erase(i);
  h->maps--;
  free_if_unused(h);
  return OK;
}

API int cuMemSetAccess(Ptr p, size_t n, const AccessDesc *desc, size_t count) {
  BEGIN(NEED_HEALTHY)
  auto i = ranges.find(p);
  if (i == ranges.end() || i->second.size != n || count != 1 || desc->location.type != 1 || (desc->flags != 1 && desc->flags != 3)) return INVALID;
  if (desc->location.id != i->second.device) return BAD_DEVICE; // no peer access
  i->second.accessible = true;
  i->second.read_only = desc->flags == 1;
  set_cpu_access(p, n, false);
  return OK;
}

API int cuMemExportToShareableHandle(void *out, u64 handle, int type, u64) {
  BEGIN(NEED_HEALTHY)
  auto h = (Handle *)handle;
  if (!handles.count(h) || type != 1) return INVALID;
  int fd = dup(h->fd);
  if (fd < 0) return NOT_SUPPORTED;
  *(int *)out = fd;
  return OK;
}

API int cuMemImportFromShareableHandle(u64 *out, void *os, int type) {
  BEGIN(NEED_HEALTHY)
  struct stat st;
  int from = (int)(intptr_t)os;
  if (type != 1 || fstat(from, &st)) return INVALID;
  char path[64], name[64] = {};
  snprintf(path, sizeof path, "/proc/self/fd/%d", from);
  int device;
  if (readlink(path, name, sizeof name - 1) < 0 || sscanf(name, "/memfd:stub-device-memory-%d", &device) != 1) return UNKNOWN; // not exported by this driver
  device -= (int)settings["first"];
  if (!is_visible(device)) return BAD_DEVICE;
  int fd = dup(from);
  if (fd < 0) return INVALID;
  auto h = new Handle{fd, (u64)st.st_size, device, true};
  handles.insert(h);
  *out = (u64)h;
  return OK;
}

// Streams and events.

API int cuStreamCreate(Stream **s, u32 flags) {
  BEGIN(NEED_HEALTHY)
  maybe_synchronize();
  if (flags != 1) return INVALID; // the legacy stream's order would hide missing waits
  *s = new Stream{active_device};
  streams.insert(*s);
  return OK;
}

API int cuStreamDestroy_v2(Stream *s) {
  BEGIN(NEED_CONTEXT)
  if (!owns(streams, s)) return BAD_HANDLE;
  streams.erase(s);
  delete s;
  return OK;
}

API int cuStreamQuery(Stream *s) {
  BEGIN(NEED_HEALTHY)
  if (!owns(streams, s)) return BAD_HANDLE;
  return observe(s, s->queued);
}

API int cuEventCreate(Event **e, u32 flags) {
  BEGIN(NEED_HEALTHY)
  if (flags != 2) return INVALID;
  *e = new Event{active_device};
  events.insert(*e);
  return OK;
}

API int cuEventDestroy_v2(Event *e) {
  BEGIN(NEED_CONTEXT)
  if (!owns(events, e)) return BAD_HANDLE;
  events.erase(e);
  delete e;
  return OK;
}

API int cuEventRecord(Event *e, Stream *s) {
  BEGIN(NEED_HEALTHY)
  if (!owns(events, e) || !owns(streams, s)) return BAD_HANDLE;
  int err = queue(s, [] { return (int)OK; });
  e->stream = s;
  e->at = s->queued;
  return err;
}

API int cuEventQuery(Event *e) {
  BEGIN(NEED_HEALTHY)
  if (!owns(events, e)) return BAD_HANDLE;
  return !e->stream || !streams.count(e->stream) ? OK : observe(e->stream, e->at);
}

// Copies.

static bool is_host_memory(Ptr p) {
  auto i = ranges.upper_bound(p);
  return i != ranges.begin() && (--i)->second.kind == 'r';
}
static int queue_copy(Stream *s, Ptr dst, Ptr src, size_t n) {
  if (!is_mapped(dst, n, true) || !is_mapped(src, n, false)) return INVALID;
  int e = queue(s, [=] {
    if (!is_mapped(dst, n, true) || !is_mapped(src, n, false)) return raise_illegal_address("copy");
    Exposed to(dst, n), from(src, n);
    memmove((void *)dst, (void *)src, n);
    return (int)OK;
  });
  if (e || !is_host_memory(dst) || !is_host_memory(src)) return e;
  for (u64 at = s->queued; (e = observe(s, at)) == NOT_READY;) yield_lock(); // host-to-host copies are synchronous
  return e;
}

API int cuMemcpyAsync(Ptr dst, Ptr src, size_t n, Stream *s) {
  BEGIN(NEED_HEALTHY)
  return queue_copy(s, dst, src, n);
}

API int cuMemcpyDtoH_v2(void *dst, Ptr src, size_t n) {
  BEGIN(NEED_HEALTHY)
  if (!is_mapped(src, n, false)) return INVALID;
  Exposed from(src, n);
  memcpy(dst, (void *)src, n);
  return OK;
}
struct CopyAttributes {
  int src_access_order;
  Location src_hint, dst_hint;
  u32 flags;
};
static_assert(sizeof(CopyAttributes) == 24, "size of the driver API");
API int cuMemcpyBatchAsync(Ptr *dsts, Ptr *srcs, size_t *sizes, size_t count, CopyAttributes *attrs, size_t *indices, size_t attr_count, size_t *fail, Stream *s) {
  BEGIN(NEED_HEALTHY)
  *fail = SIZE_MAX;
  if (!s || !owns(streams, s) || attr_count != 1 || indices[0] != 0 || attrs[0].src_access_order != 1) return INVALID;
  for (size_t i = 0; i < count; i++)
    if (!is_mapped(dsts[i], sizes[i], true) || !is_mapped(srcs[i], sizes[i], false)) return *fail = i, INVALID;
  for (size_t i = 0; i < count; i++)
    if (int e = queue_copy(s, dsts[i], srcs[i], sizes[i])) return e;
  return OK;
}

API int cuMemsetD8Async(Ptr p, unsigned char v, size_t n, Stream *s) {
  BEGIN(NEED_HEALTHY)
  if (!is_mapped(p, n, true)) return INVALID;
  return queue(s, [=] {
    if (!is_mapped(p, n, true)) return raise_illegal_address("memset");
    Exposed to(p, n);
    memset((void *)p, v, n);
    return (int)OK;
  });
}

// Kernels.

struct attention_args {
  const void *q;
  const unsigned char *pool;
  const int *table, *seqlens;
  float *part, *out;
  u64 page_stride, k_off, v_off, token_stride, head_stride;
  int max_pages, page_tokens, q_heads, kv_heads, splits, window, q_type;
  float scale, cap_in, cap_log2;
};
extern "C" {
void kv_decode_combine(const float *, float *, const int *, int, int, int);
#define D(name) void name(attention_args);
#include "decode_names.h"
#undef D
}
static const std::map<std::string, void (*)(attention_args)> decoders = {
#define D(name) {#name, name},
#include "decode_names.h"
#undef D
};

API int cuModuleLoadDataEx(Module **m, const void *image, u32, int *, void **) {
  BEGIN(NEED_HEALTHY)
  maybe_synchronize();
  const char *header = strstr((const char *)image, "\n.version ");
  int major, minor, target, address_bits;
  if (!header || sscanf(header, " .version %d.%d .target sm_%d .address_size %d", &major, &minor, &target, &address_bits) != 4) return BAD_PTX;
  if (major * 10 + minor > 80 || address_bits != 64) return BAD_PTX; // CUDA 12.0 accepts up to PTX 8.0
  if (target > 10 * settings["compute"]) return NO_BINARY;
  *m = new Module{active_device, (const char *)image};
  modules.insert(*m);
  return OK;
}

API int cuModuleUnload(Module *m) {
  BEGIN(NEED_CONTEXT)
  if (!owns(modules, m)) return BAD_HANDLE;
  modules.erase(m);
  delete m;
  return OK;
}

API int cuModuleGetFunction(Function **f, Module *m, const char *name) {
  BEGIN(NEED_HEALTHY)
  if (!owns(modules, m)) return BAD_HANDLE;
  size_t at = m->text.find(".entry " + std::string(name) + "(");
  if (at == std::string::npos) return NOT_FOUND;
  maybe_synchronize(); // kernels are loaded lazily
  *f = &(m->functions[name] = Function{m->device, name});

  // A parameter is declared as ".param .u32 name" or ".param .align 8 .b8 name[128]".
  for (size_t end = m->text.find(')', at); (at = m->text.find(".param ", at + 1)) < end;) {
    std::string line = m->text.substr(at, m->text.find('\n', at) - at);
    size_t n = 0;
    if (sscanf(line.c_str(), ".param .align %*d .b8 %*[^[][%zu]", &n) != 1 && sscanf(line.c_str(), ".param .%*c%zu", &n) == 1) n /= 8;
    (*f)->param_bytes.push_back(n);
  }
  return OK;
}

template <class T> static T param(void **params, int i) {
  T v;
  memcpy(&v, params[i], sizeof v);
  return v;
}

static bool attention_inputs_mapped(const attention_args &a, u32 batch) {
  if (!is_mapped((Ptr)a.seqlens, 4 * batch, false)) return false;
  for (u32 b = 0; b < batch; b++) {
    int from = a.window > 0 && a.window < a.seqlens[b] ? a.seqlens[b] - a.window : 0;
    for (int t = from; t < a.seqlens[b]; t++) {
      const int *entry = a.table + (u64)b * a.max_pages + t / a.page_tokens;
      if (!is_mapped((Ptr)entry, 4, false)) return false;
      u64 row = (u64)a.pool + (u64)*entry * a.page_stride + (u64)(t % a.page_tokens) * a.token_stride;
      if (!is_mapped(row + a.k_off, 128, false) || !is_mapped(row + a.v_off + (u64)(a.kv_heads - 1) * a.head_stride, 128, false)) return false;
    }
  }
  return true;
}

API int cuLaunchKernel(Function *f, u32 gx, u32 gy, u32 gz, u32 bx, u32 by, u32 bz, u32 shared, Stream *s, void **params, void **extra) {
  BEGIN(NEED_HEALTHY)
  if (!gx || !gy || !gz || by != 1 || bz != 1 || !bx || bx > 1024 || gy > 65535 || gz > 65535 || shared || extra) return INVALID;
  if (f->device != active_device) return BAD_HANDLE;
  calls[f->name]++;

  // Copy the kernel's parameters now. Its memory is checked later, just before it runs.
  std::function<bool()> args_are_mapped;
  std::function<void()> body;
  if (f->name == "kv_decode_combine") {
    if (f->param_bytes != std::vector<size_t>{8, 8, 8, 4, 4, 4}) return INVALID;
    auto part = param<const float *>(params, 0);
    auto out = param<float *>(params, 1);
    auto lens = param<const int *>(params, 2);
    auto splits = param<int>(params, 3), heads = param<int>(params, 4), dim = param<int>(params, 5);
    args_are_mapped = [=] { return is_mapped((Ptr)part, 4ull * gy * heads * splits * (dim + 2), false) && is_mapped((Ptr)out, 4ull * gy * heads * dim, true); };
    body = [=] { kv_decode_combine(part, out, lens, splits, heads, dim); };
  } else if (decoders.count(f->name)) {
    if (f->param_bytes != std::vector<size_t>{sizeof(attention_args)}) return INVALID;
    auto a = param<attention_args>(params, 0);
    auto run = decoders.at(f->name);
    args_are_mapped = [=] { return attention_inputs_mapped(a, gz); };
    body = [=] { run(a); };
  } else {
    return BAD_HANDLE;
  }
  return queue(s, [=] {
    Exposed everything(0, ~0ull);
    if (!args_are_mapped()) return raise_illegal_address(f->name.c_str());
    const u32 grid[3] = {gx, gy, gz};
    std::string failure = simt_run(grid, bx, body);
    if (!failure.empty()) return raise_illegal_address((f->name + ": " + failure).c_str());
    return (int)OK;
  });
}

// cuGetProcAddress_v2 looks up an entry point by its unversioned name and ABI version.
API int cuGetProcAddress_v2(const char *name, void **fn, int version, u64, int *status) {
  static const std::map<std::string, std::pair<void *, int>> all = {
#define E(plain, symbol, since) {#plain, {(void *)symbol, since}}
      E(cuDriverGetVersion, cuDriverGetVersion, 2020),
      E(cuDeviceGet, cuDeviceGet, 2000), E(cuDeviceGetCount, cuDeviceGetCount, 2000), E(cuDeviceGetName, cuDeviceGetName, 2000),
      E(cuDeviceGetAttribute, cuDeviceGetAttribute, 2000), E(cuDeviceGetUuid, cuDeviceGetUuid_v2, 11040), E(cuDeviceTotalMem, cuDeviceTotalMem_v2, 3020),
      E(cuDeviceCanAccessPeer, cuDeviceCanAccessPeer, 4000), E(cuDevicePrimaryCtxRetain, cuDevicePrimaryCtxRetain, 7000),
      E(cuDevicePrimaryCtxRelease, cuDevicePrimaryCtxRelease_v2, 11000), E(cuCtxSetCurrent, cuCtxSetCurrent, 4000), E(cuGetErrorName, cuGetErrorName, 6000),
      E(cuCtxPushCurrent, cuCtxPushCurrent_v2, 4000), E(cuCtxPopCurrent, cuCtxPopCurrent_v2, 4000), E(cuCtxSynchronize, cuCtxSynchronize, 2000),
      E(cuMemcpyDtoH, cuMemcpyDtoH_v2, 3020), E(cuThreadExchangeStreamCaptureMode, cuThreadExchangeStreamCaptureMode, 10010),
      E(cuIpcGetMemHandle, cuIpcGetMemHandle, 4010), E(cuIpcOpenMemHandle, cuIpcOpenMemHandle_v2, 11000), E(cuIpcCloseMemHandle, cuIpcCloseMemHandle, 4010),
      E(cuMemGetInfo, cuMemGetInfo_v2, 3020), E(cuMemAlloc, cuMemAlloc_v2, 3020), E(cuMemFree, cuMemFree_v2, 3020), E(cuMemHostRegister, cuMemHostRegister_v2, 6050),
      E(cuMemHostUnregister, cuMemHostUnregister, 4000), E(cuMemHostGetDevicePointer, cuMemHostGetDevicePointer_v2, 3020),
      E(cuMemGetAddressRange, cuMemGetAddressRange_v2, 3020), E(cuMemGetAllocationGranularity, cuMemGetAllocationGranularity, 10020), E(cuMemCreate, cuMemCreate, 10020), E(cuMemRelease, cuMemRelease, 10020),
      E(cuMemAddressReserve, cuMemAddressReserve, 10020), E(cuMemAddressFree, cuMemAddressFree, 10020), E(cuMemMap, cuMemMap, 10020),
      E(cuMemUnmap, cuMemUnmap, 10020), E(cuMemSetAccess, cuMemSetAccess, 10020), E(cuMemExportToShareableHandle, cuMemExportToShareableHandle, 10020),
      E(cuMemImportFromShareableHandle, cuMemImportFromShareableHandle, 10020), E(cuStreamCreate, cuStreamCreate, 2000),
      E(cuStreamDestroy, cuStreamDestroy_v2, 4000), E(cuStreamQuery, cuStreamQuery, 2000),
      E(cuEventCreate, cuEventCreate, 2000), E(cuEventDestroy, cuEventDestroy_v2, 4000), E(cuEventRecord, cuEventRecord, 2000), E(cuEventQuery, cuEventQuery, 2000),
      E(cuMemcpyAsync, cuMemcpyAsync, 4000),
      E(cuMemsetD8Async, cuMemsetD8Async, 3020), E(cuModuleLoadDataEx, cuModuleLoadDataEx, 2010), E(cuModuleUnload, cuModuleUnload, 2000),
      E(cuModuleGetFunction, cuModuleGetFunction, 2000), E(cuLaunchKernel, cuLaunchKernel, 4000), E(cuMemcpyBatchAsync, cuMemcpyBatchAsync, 12080),
#undef E
  };
  BEGIN(NEED_NOTHING)
  *fn = nullptr;

  // Status 1 means that the symbol is not found, and 2 that the requested version is too old.
  auto i = all.find(name);
  if (i == all.end() || i->second.second > settings["version"] || (i->first == "cuMemcpyBatchAsync" && !settings["batch"])) return *status = 1, (int)OK;
  if (i->second.second > version) return *status = 2, (int)OK;
  *fn = i->second.first;
  return *status = 0, (int)OK;
}
