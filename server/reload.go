package server

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/server/api/metrics"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
)

// configPollInterval is how often the configuration is read to detect changes. Unlike file
// notifications, polling detects the symbolic link swaps with which Kubernetes updates mounted
// files, and also covers secret files.
const configPollInterval = 500 * time.Millisecond

// liveConfig holds the configuration in effect, and the outcome of the last reload. Server.cfg
// keeps the configuration from startup.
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
// credentials are no longer valid. The node's status lists other changed settings as needing a
// restart. If next is invalid, Reload changes nothing. It returns the error, which the status also
// shows.
func (s *Server) Reload(next config.Config) error {
	s.live.reloading.Lock()
	defer s.live.reloading.Unlock()

	// cfg combines the reloadable settings of next with the current values of all others.
	// applyConfig validates that combination too.
	cfg, needsRestart := s.live.current().Reload(next)
	next.Closed = cfg.Closed
	err := next.Validate()
	if err == nil {
		err = s.applyConfig(&cfg)
		if err != nil && len(needsRestart) > 0 {
			err = fmt.Errorf("%w (changing %s needs a restart)", err, strings.Join(needsRestart, ", "))
		}
	}
	if err != nil {
		s.rejectConfig(err)
		return err
	}

	revokedCalls := s.commitConfig(cfg)
	s.live.mu.Lock()
	s.live.status.Error, s.live.status.NeedsRestart = "", needsRestart
	s.live.mu.Unlock()

	s.log.Info("reloaded the configuration", "tenants", len(cfg.Tenants), "revoked_calls", revokedCalls)
	if len(needsRestart) > 0 {
		s.log.Warn("some changed settings take effect only after a restart",
			"settings", strings.Join(needsRestart, ","))
	}
	return nil
}

// commitConfig records cfg, whose accounts are already in effect, and ends the calls and engine URLs
// that they no longer authorize.
func (s *Server) commitConfig(cfg config.Config) (revokedCalls int) {
	revokedCalls = s.rpc.Reauthenticate()
	s.router.Sweep(time.Now())
	s.reportAccessWarnings(&cfg)

	s.live.mu.Lock()
	defer s.live.mu.Unlock()
	s.live.cfg = cfg
	return revokedCalls
}

// revokeChangedSecrets disables the tokens whose secret files have changed, so that a configuration
// that cannot be reloaded does not keep them valid.
func (s *Server) revokeChangedSecrets() {
	s.live.reloading.Lock()
	defer s.live.reloading.Unlock()

	if cfg, revoked := s.live.current().WithoutRevokedSecrets(); revoked {
		s.accounts.Update(tenantAccounts(cfg.Tenants))
		s.commitConfig(cfg)
	}
}

// applyConfig passes cfg to the components, or returns an error and changes nothing.
func (s *Server) applyConfig(cfg *config.Config) error {
	if err := cfg.Validate(); err != nil {
		return err
	}

	// An unlisted tenant would keep its maximum age.
	quotas := cfg.Quotas()
	if cfg.IsOpen() && cfg.MaxAge == 0 && s.live.current().MaxAge != 0 {
		quotas[auth.DefaultTenant] = tier.Quota{}
	}

	// A new tenant needs its share of memory before it can authenticate.
	if err := s.tiers.hier.SetQuotas(quotas); err != nil {
		return err
	}
	s.tiers.store.SetLimits(s.tiers.hier.Limits())
	s.tiers.ram.SetWritableTenants(cfg.WritableTenants())
	if !cfg.IsOpen() {
		s.accounts.Update(tenantAccounts(cfg.Tenants))
	}

	s.rpc.SetLimits(cfg.MaxConnections, cfg.MaxCallsInFlight, int64(cfg.RequestBytes))
	s.tiers.disks.SetWriteBudget(int64(cfg.NVMeWriteBudget))
	if node := s.member.ref.Node(); node != nil {
		node.SetMigrationBandwidth(int64(cfg.MigrationBandwidth))
		node.SetSpillBandwidth(int64(cfg.SpillBandwidth))
	}
	if level := s.tiers.opts.LogLevel; level != nil {
		_ = level.UnmarshalText([]byte(cfg.LogLevel)) // the loader has checked it
	}
	return nil
}

// reportAccessWarnings logs the disabled tokens and a closed node, and records them for the status.
func (s *Server) reportAccessWarnings(cfg *config.Config) {
	warnings := cfg.AccessWarnings()
	for _, warning := range warnings {
		s.log.Warn(warning)
	}

	s.live.mu.Lock()
	defer s.live.mu.Unlock()
	s.live.status.Warnings = warnings
}

// recordTenants durably records that the node has tenants, so that it stays closed without them. It
// deletes that record if the operator has opened the node.
func (s *Server) recordTenants() error {
	marker := s.cfg.TenantsMarker()
	_, err := os.Lstat(marker)
	switch exists := err == nil; {
	case exists && s.cfg.NoTenants:
		return os.Remove(marker)
	case !exists && len(s.cfg.Tenants) > 0:
		if err := atomicfile.WriteBytes(marker, nil, true /* replace */); err != nil {
			return fmt.Errorf(
				"cannot record that the node has tenants, so a restart without them would open it: %w",
				err,
			)
		}
	}
	return nil
}

// rejectConfig logs a failed reload and records it for the node's status.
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
	type loadResult struct {
		cfg       config.Config
		loadError string
	}

	// applied is the result that was last acted on, and previous is the result of the last poll.
	applied := loadResult{cfg: s.cfg}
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

		if s.live.currentStatus().Error != "" {
			s.revokeChangedSecrets()
		}

		var latest loadResult
		cfg, err := load()
		if err != nil {
			latest.loadError = err.Error()
		} else {
			latest.cfg = cfg.WithDefaults()
		}

		// A half-written file can be valid, and applying it would revoke the tokens in the missing
		// half. So without a signal, a change is applied only once two consecutive polls agree.
		stable := reflect.DeepEqual(latest, previous)
		previous = latest
		if !signaled && (!stable || reflect.DeepEqual(latest, applied)) {
			continue
		}

		applied = latest
		if err != nil {
			s.rejectConfig(err)
		} else {
			_ = s.Reload(*cfg) // Reload logs the error and records it in the status
		}
	}
}
