// Package hbm stores pages in device memory (see package gpu). Engines map the pool read-only, and
// copy its pages within the device or read them in place.
//
// Each extent is one exported device allocation that contains only slots. Its generation table is
// in host shared memory. All extents have the same size, so an engine can map them into one address
// range: offset o in the extent with pool index i is at i × ExtentBytes + o, always a multiple of
// paging.UnitBytes.
//
// Transfers are batched on device streams, and run no kernels. CUDA cannot enforce read-only
// mappings, so another process could corrupt the pool. Every page that leaves it for a lower tier is
// therefore verified on the host, and a corrupt copy is dropped.
//
// If the device does not respond for 30 seconds, the tier is bypassed permanently and its pages are
// served from lower tiers.
package hbm
