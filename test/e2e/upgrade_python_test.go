//go:build e2e && upgrade

package e2e

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// pythonClient is a process that runs testdata/upgrade_client.py with the package of one release.
type pythonClient struct {
	name string // also that of its session
	stop func()

	mu      sync.Mutex
	rounds  int
	failure string // the last line of output that did not report a finished round
}

// startPythonClients attaches a client of each release to its own node. Both nodes run each build in turn, so
// every client meets every build.
func (u *upgradeCluster) startPythonClients() {
	names := []string{"python-released", "python-current"}
	for node, name := range names {
		// The package on this path takes precedence over the one that is installed in the environment.
		source := filepath.Join(upgradeDir, name)
		_, err := os.Stat(filepath.Join(source, "kvtier", "__init__.py"))
		u.must(err)

		cmd := exec.CommandContext(u.t.Context(), os.Getenv("KVTIER_PYTHON"),
			"testdata/upgrade_client.py", u.Nodes[node].Daemon.Socket(), name, names[1-node])
		cmd.Env = append(os.Environ(), "PYTHONPATH="+source)
		output, err := cmd.StdoutPipe()
		u.must(err)
		cmd.Stderr = cmd.Stdout
		u.must(cmd.Start())

		p := &pythonClient{name: name}
		var reader sync.WaitGroup
		reader.Go(func() {
			for lines := bufio.NewScanner(output); lines.Scan(); {
				p.record(lines.Text())
			}
		})
		p.stop = sync.OnceFunc(func() {
			_ = cmd.Process.Kill() // it may have exited
			reader.Wait()
			if _ = cmd.Wait(); cmd.ProcessState.Exited() {
				u.t.Errorf("%s has exited: %s", name, p.failure)
			}
		})
		u.t.Cleanup(p.stop)
		u.pythons = append(u.pythons, p)
	}
}

func (p *pythonClient) record(line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if line == "ok" {
		p.rounds++
	} else {
		p.failure = line
	}
}

func (p *pythonClient) progress() (rounds int, failure string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.rounds, p.failure
}

// awaitPythonClients waits until each client has begun and finished a round.
func (u *upgradeCluster) awaitPythonClients() error {
	for _, p := range u.pythons {
		before, _ := p.progress()
		for deadline := time.Now().Add(repairTimeout); ; time.Sleep(200 * time.Millisecond) {
			rounds, failure := p.progress()
			if rounds >= before+2 {
				break
			}
			if time.Now().After(deadline) {
				return fmt.Errorf("%s is stuck after %d rounds: %s", p.name, rounds, failure)
			}
		}
	}
	return nil
}

// finish stops the client, and returns the acknowledged blocks of its session.
func (p *pythonClient) finish() []paging.BlockHash {
	p.stop()
	chain := make([]paging.BlockHash, p.rounds)
	for i := range chain {
		chain[i] = sha256.Sum256(fmt.Appendf(nil, "%s %d", p.name, i))
	}
	return chain
}
