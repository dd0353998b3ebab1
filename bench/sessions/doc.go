// Package sessions measures what sessions cost, and what rebalances and drains gain. Run it with
// "make bench-sessions"; docs/benchmarks.md has the results.
//
// It replays coding agents at their recorded times, on a cluster in fake time. The tiers, the directory, the sessions,
// the plans and /route are real. The engines are a model, and copying a page takes no time.
//
//   - workload_test.go turns a trace into requests.
//   - cluster_test.go has the servers, and the commands of their operator.
//   - engine_test.go models vLLM and its connector.
//   - cases_test.go lists the events, and the ways to handle each.
//   - replay_test.go runs one case and counts.
//   - main_test.go has the benchmark, and the small case that the test suites run.
package sessions
