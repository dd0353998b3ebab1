#pragma once
#include <functional>
#include <string>

// simt_run runs a kernel over the grid and returns an error message, which is empty on success.
std::string simt_run(const unsigned grid[3], unsigned threads, const std::function<void()> &kernel);
unsigned simt_tid();
unsigned simt_block(int axis);
unsigned simt_threads();
void simt_barrier();
float simt_shfl_xor(float v, unsigned lane_mask);
