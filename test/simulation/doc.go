// Package simulation tests whole clusters under random traffic, operator commands and faults. It runs real servers
// in fake time, and a seed determines all that happens. Run it with "make simulate"; docs/design/simulation.md
// explains how to read a failure and how to extend it.
//
// Three files say what is tested:
//
//   - operations_test.go: what engines and operators do
//   - faults_test.go: what goes wrong
//   - checks_test.go: what must be true nevertheless
//
// model_test.go records what the cluster has promised. world_test.go runs one seed, and main_test.go starts a process
// for each. The files on the machine, the network and the bucket are the servers' surroundings.
//
// A build overlay makes goroutines switch only where they block. The simulation's state therefore needs no locks, but
// any call that may block can change it. The overlay also makes math/rand and the order of maps follow the seed.
package simulation
