// The SIMT shim runs a kernel on the CPU, one block at a time, with one fiber per CUDA thread. A
// shuffle synchronizes a warp and a barrier synchronizes the block. Divergence that would hang or
// return garbage on hardware is reported as an error.
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>

#include <functional>
#include <string>
#include <vector>

#include "simt.hpp"

namespace {

enum State { READY, SHUFFLE, BARRIER, DONE };

struct Fiber {
  void *sp = nullptr;
  char *stack = nullptr;
  State state = READY;
  float value = 0;
  unsigned lane_mask = 0;
};

const size_t STACK = 64 << 10;
std::vector<Fiber> fibers;
unsigned current, thread_count, block_index[3];
void *scheduler_sp;
const std::function<void()> *body;
std::string failure;

// simt_swap saves the callee-saved registers and continues on another stack.
extern "C" void simt_swap(void **save, void *load);
asm(R"(
.text
.globl simt_swap
simt_swap:
  pushq %rbp
  pushq %rbx
  pushq %r12
  pushq %r13
  pushq %r14
  pushq %r15
  movq %rsp, (%rdi)
  movq %rsi, %rsp
  popq %r15
  popq %r14
  popq %r13
  popq %r12
  popq %rbx
  popq %rbp
  ret
)");

// fiber_main runs the kernel as the current thread and then returns to the scheduler for good.
void fiber_main() {
  (*body)();
  fibers[current].state = DONE;
  simt_swap(&fibers[current].sp, scheduler_sp);
  abort();
}

// init_fiber prepares f's stack so that the first switch to it enters fiber_main.
void init_fiber(Fiber &f) {
  if (!f.stack) {
    f.stack = (char *)mmap(nullptr, STACK, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (f.stack == MAP_FAILED) abort();
  }
  void **top = (void **)(f.stack + STACK - 64);
  *--top = nullptr; // where fiber_main would return to; it also keeps the stack aligned as after a call
  *--top = (void *)fiber_main;
  for (int i = 0; i < 6; i++) *--top = nullptr;
  f.sp = top;
  f.state = READY;
}

// wait_at suspends the current thread at a shuffle or barrier.
void wait_at(State s) {
  Fiber &f = fibers[current];
  f.state = s;
  simt_swap(&f.sp, scheduler_sp);
}

void fail(const char *what) {
  if (failure.empty()) failure = what;
}

// shuffle exchanges the values of the warp that starts at thread w, once all its lanes have
// arrived. It reports whether it resumed them.
bool shuffle(unsigned w) {
  unsigned end = w + 32 < thread_count ? w + 32 : thread_count, arrived = 0, absent = 0;
  for (unsigned i = w; i < end; i++) arrived += fibers[i].state == SHUFFLE, absent += fibers[i].state == DONE || fibers[i].state == BARRIER;
  if (arrived == 0) return false;
  if (arrived + absent == end - w && absent) return fail("a shuffle that only part of a warp reached"), false;
  if (arrived != end - w) return false;
  float got[32];
  for (unsigned i = w; i < end; i++) {
    if (fibers[i].lane_mask != fibers[w].lane_mask) fail("lanes of a warp in different shuffles");
    got[i - w] = fibers[w + ((i - w) ^ fibers[i].lane_mask) % (end - w)].value;
  }
  for (unsigned i = w; i < end; i++) fibers[i].value = got[i - w], fibers[i].state = READY;
  return true;
}

// barrier resumes the block once all its threads have arrived, and reports whether it did.
bool barrier() {
  unsigned arrived = 0, absent = 0;
  for (unsigned i = 0; i < thread_count; i++) arrived += fibers[i].state == BARRIER, absent += fibers[i].state == DONE;
  if (arrived && arrived + absent == thread_count && absent) return fail("a barrier that a thread will never reach"), false;
  if (arrived != thread_count) return false;
  for (unsigned i = 0; i < thread_count; i++) fibers[i].state = READY;
  return true;
}

// run_block runs the threads of one block in turn until none can make progress.
void run_block() {
  for (unsigned i = 0; i < thread_count; i++) init_fiber(fibers[i]);
  for (bool progressed = true; progressed && failure.empty();) {
    progressed = false;
    for (current = 0; current < thread_count; current++)
      if (fibers[current].state == READY) progressed = true, simt_swap(&scheduler_sp, fibers[current].sp);
    for (unsigned w = 0; w < thread_count; w += 32) progressed |= shuffle(w);
    progressed |= barrier();
  }
  for (unsigned i = 0; i < thread_count; i++)
    if (fibers[i].state != DONE) fail("threads that wait for each other");
}

} // namespace

unsigned simt_tid() { return current; }
unsigned simt_block(int axis) { return block_index[axis]; }
unsigned simt_threads() { return thread_count; }
void simt_barrier() { wait_at(BARRIER); }
float simt_shfl_xor(float v, unsigned lane_mask) {
  fibers[current].value = v;
  fibers[current].lane_mask = lane_mask;
  wait_at(SHUFFLE);
  return fibers[current].value;
}

std::string simt_run(const unsigned grid[3], unsigned threads, const std::function<void()> &kernel) {
  failure.clear();
  body = &kernel;
  thread_count = threads;
  if (fibers.size() < threads) fibers.resize(threads);
  for (block_index[2] = 0; block_index[2] < grid[2]; block_index[2]++)
    for (block_index[1] = 0; block_index[1] < grid[1]; block_index[1]++)
      for (block_index[0] = 0; block_index[0] < grid[0] && failure.empty(); block_index[0]++) run_block();
  return failure;
}
