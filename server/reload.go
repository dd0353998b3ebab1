package server

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/metrics"
)

// configPollInterval is how often the configuration is read to detect changes. Polling sees through
// the symbolic links that Kubernetes swaps, and covers the files that hold secrets too.
const configPollInterval = 500 * time.Millisecond

// liveConfig holds the configuration in effect. Server.cfg remains the one from startup.
type liveConfig struct {
	reloading sync.Mutex // held throughout a reload

	mu     sync.Mutex
	cfg    config.Config
	status metrics.ConfigStatus
}

func (l *liveConfig) current() config.Config {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.cfg
}

func (l *liveConfig) currentStatus() metrics.ConfigStatus {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.status
}

// Reload applies the settings of next that can change while the node runs, and ends the calls whose
// credentials it revokes. Other changes are reported in the status as needing a restart. If next is
// invalid, Reload changes nothing, and reports the error there too.
func (s *Server) Reload(next config.Config) error {
	s.live.reloading.Lock()
	defer s.live.reloading.Unlock()

	cfg, restart := s.live.current().Reload(next)
	err := next.Validate()
	if err == nil {
		err = s.apply(&cfg)
		if err != nil && len(restart) > 0 {
			err = fmt.Errorf("%w (changing %s needs a restart)", err, strings.Join(restart, ", "))
		}
	}
	if err != nil {
		s.rejectConfig(err)
		return err
	}
	ended := s.rpc.Reauthenticate()

	s.live.mu.Lock()
	s.live.cfg = cfg
	s.live.status.Error, s.live.status.NeedsRestart = "", restart
	s.live.mu.Unlock()

	s.log.Info("reloaded the configuration", "tenants", len(cfg.Tenants), "revoked_calls", ended)
	if len(restart) > 0 {
		s.log.Warn("some changed settings take effect only after a restart", "settings", strings.Join(restart, ","))
	}
	return nil
}

// apply passes cfg to the components, or returns an error and changes nothing.
func (s *Server) apply(cfg *config.Config) error {
	if err := cfg.Validate(); err != nil {
		return err
	}

	// A new tenant needs its share of memory before it can authenticate.
	if err := s.tiers.hier.SetQuotas(cfg.Quotas()); err != nil {
		return err
	}
	s.accounts.Update(accountsOf(cfg.Tenants))

	s.rpc.SetLimits(cfg.MaxConnections, cfg.MaxCallsInFlight, int64(cfg.RequestBytes))
	s.tiers.disks.SetWriteBudget(int64(cfg.NVMeWriteBudget))
	if node := s.member.ref.Node(); node != nil {
		node.SetMigrationBandwidth(int64(cfg.MigrationBandwidth))
	}
	if level := s.tiers.opts.LogLevel; level != nil {
		_ = level.UnmarshalText([]byte(cfg.LogLevel)) // the loader has checked it
	}
	return nil
}

func (s *Server) rejectConfig(err error) {
	s.live.mu.Lock()
	s.live.status.Failures++
	s.live.status.Error = strings.ReplaceAll(err.Error(), "\n", "; ")
	s.live.mu.Unlock()
	s.log.Error("cannot reload the configuration; keeping the previous one", "error", err)
}

// WatchConfig reloads the configuration on each signal, and when the result of load has changed,
// until ctx ends.
func (s *Server) WatchConfig(ctx context.Context, load func() (*config.Config, error), signals <-chan os.Signal) {
	type reading struct {
		cfg     config.Config
		problem string
	}
	applied := reading{cfg: s.cfg}
	previous := applied

	tick := time.NewTicker(configPollInterval)
	defer tick.Stop()
	for {
		signaled := false
		select {
		case <-ctx.Done():
			return
		case <-signals:
			signaled = true
		case <-tick.C:
		}

		var now reading
		cfg, err := load()
		if err != nil {
			now.problem = err.Error()
		} else {
			now.cfg = cfg.WithDefaults()
		}

		// A half-written file can be valid, and would revoke the tokens in its other half. So a change
		// counts only once two readings agree.
		settled := reflect.DeepEqual(now, previous)
		previous = now
		if !signaled && (!settled || reflect.DeepEqual(now, applied)) {
			continue
		}

		applied = now
		if err != nil {
			s.rejectConfig(err)
		} else {
			_ = s.Reload(*cfg) // it reports the error
		}
	}
}
