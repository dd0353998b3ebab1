package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/server/config"
)

// Target selects the node that a command connects to: from flags, then the environment, then the
// user's default socket.
type Target struct {
	socket, address, token          string
	tlsCA, tlsCert, tlsKey, tlsName string
	tls                             bool
}

// Bind adds the connection flags to cmd and its subcommands.
func (t *Target) Bind(cmd *cobra.Command) {
	flags := cmd.PersistentFlags()
	flags.StringVar(&t.socket, "socket", "", "`path` of the node's Unix socket (env KVTIER_SOCKET)")
	flags.StringVar(&t.address, "address", "",
		"connect to this `host:port` instead of the Unix socket (env KVTIER_ADDRESS)")
	flags.StringVar(&t.token, "token", "", "bearer `token`, or @file to read it from a file (env KVTIER_TOKEN)")
	flags.BoolVar(&t.tls, "tls", false, "use TLS with the system's root CAs")
	flags.StringVar(&t.tlsCA, "tls-ca", "", "use TLS with the CA in this PEM `file` (env KVTIER_CA)")
	flags.StringVar(&t.tlsCert, "tls-cert", "", "PEM `file` with the client certificate")
	flags.StringVar(&t.tlsKey, "tls-key", "", "PEM `file` with the client's private key")
	flags.StringVar(&t.tlsName, "tls-name", "",
		"expected server `name` in the node's certificate (default: the --address host)")
}

// config resolves the target. Its errors are usage errors.
func (t *Target) config() (client.Config, error) {
	cfg := client.Config{Engine: "kvtier", EngineVersion: Version, Socket: t.socket, Address: t.address}
	if cfg.Socket != "" && cfg.Address != "" {
		return cfg, Usagef("--socket and --address are mutually exclusive")
	}
	if cfg.Socket == "" && cfg.Address == "" {
		cfg.Address = os.Getenv("KVTIER_ADDRESS")
		if cfg.Address == "" {
			cfg.Socket = cmp.Or(os.Getenv("KVTIER_SOCKET"), config.DefaultSocket())
		}
	}

	err := config.CheckSocketDir(cfg.Socket)
	if err != nil {
		return cfg, &UsageError{Err: err}
	}
	if cfg.Token, err = readSecret(cmp.Or(t.token, os.Getenv("KVTIER_TOKEN"))); err != nil {
		return cfg, &UsageError{Err: fmt.Errorf("--token: %w", err)}
	}
	if cfg.Address != "" {
		if cfg.TLS, err = t.tlsConfig(cfg.Address); err != nil {
			return cfg, &UsageError{Err: err}
		}
	}
	return cfg, nil
}

// readSecret returns text, or the contents of the file if text has the form @file.
func readSecret(text string) (string, error) {
	name, isFile := strings.CutPrefix(text, "@")
	if !isFile {
		return text, nil
	}
	data, err := os.ReadFile(name)
	return strings.TrimSpace(string(data)), err
}

// tlsConfig returns the TLS configuration for address, or nil for plaintext.
func (t *Target) tlsConfig(address string) (*tls.Config, error) {
	ca := cmp.Or(t.tlsCA, os.Getenv("KVTIER_CA"))
	if ca == "" && !t.tls && t.tlsCert == "" {
		return nil, nil //nolint:nilnil // plaintext
	}

	cfg := &tls.Config{MinVersion: tls.VersionTLS13, ServerName: t.tlsName}
	if ca != "" {
		pem, err := os.ReadFile(ca)
		if err != nil {
			return nil, fmt.Errorf("--tls-ca: %w", err)
		}
		cfg.RootCAs = x509.NewCertPool()
		if !cfg.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("--tls-ca: %s holds no certificate", ca)
		}
	}

	if (t.tlsCert == "") != (t.tlsKey == "") {
		return nil, errors.New("--tls-cert and --tls-key must be used together")
	}
	if t.tlsCert != "" {
		pair, err := tls.LoadX509KeyPair(t.tlsCert, t.tlsKey)
		if err != nil {
			return nil, fmt.Errorf("--tls-cert: %w", err)
		}
		cfg.Certificates = []tls.Certificate{pair}
	}

	if cfg.ServerName == "" {
		host, _, err := net.SplitHostPort(address)
		if err != nil {
			return nil, fmt.Errorf("--address %q is not host:port: %w", address, err)
		}
		cfg.ServerName = host
	}
	return cfg, nil
}

// Run connects to the node and calls do. If the node is unreachable, the error includes a
// diagnosis.
func (t *Target) Run(ctx context.Context, do func(context.Context, *admin.Client) error) error {
	cfg, err := t.config()
	if err != nil {
		return err
	}

	adminClient, err := admin.Open(cfg)
	if err != nil {
		return &UsageError{Err: err}
	}
	defer adminClient.Close() //nolint:errcheck // nothing to flush

	err = do(ctx, adminClient)
	if errors.Is(err, paging.ErrUnavailable) && !kvstatus.FromNode(err) {
		return diagnoseConnection(ctx, cfg, err)
	}
	return err
}
