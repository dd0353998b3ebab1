// Package workload simulates inference engines that write deterministic pages and verify every
// byte they read.
package workload
