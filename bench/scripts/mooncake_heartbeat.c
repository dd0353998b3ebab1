// Preloaded by "make bench-cluster". A Mooncake client writes to its disk only at a heartbeat, whose interval is in
// whole seconds. A replay fills all RAM in that time, which would distort what Mooncake evicts and writes. This
// shortens a sleep of exactly mooncake_pool.SHORT_HEARTBEAT seconds to 5 ms, and changes no other.

#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int nanosleep(const struct timespec *duration, struct timespec *remaining) {
  static const struct timespec shortened = {.tv_nsec = 5000000};
  if (duration->tv_sec == 77 && duration->tv_nsec == 0) {
    duration = &shortened;
  }
  return syscall(SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, duration, remaining);
}
