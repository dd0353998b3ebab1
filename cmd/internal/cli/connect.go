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
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/server/config"
)

// endpointTimeout is how long one of several endpoints has to respond before the next is tried.
const endpointTimeout = 3 * time.Second

// connection describes how to reach a node. It comes from flags, the environment or a saved context.
type connection struct {
	Socket    string   `yaml:"socket,omitempty"`
	Addresses []string `yaml:"addresses,omitempty"`
	Token     string   `yaml:"token,omitempty"`
	TLS       bool     `yaml:"tls,omitempty"`
	TLSCA     string   `yaml:"tls-ca,omitempty"`
	TLSCert   string   `yaml:"tls-cert,omitempty"`
	TLSKey    string   `yaml:"tls-key,omitempty"`
	TLSName   string   `yaml:"tls-name,omitempty"`
}

func (c *connection) bind(flags *pflag.FlagSet) {
	flags.StringVar(
		&c.Socket,
		"socket",
		"",
		"`path` of the node's Unix socket (env KVTIER_ADMIN_SOCKET or KVTIER_SOCKET)",
	)
	flags.StringSliceVar(&c.Addresses, "address", nil,
		"connect to this `host:port`, or to the first of several that responds (env KVTIER_ADDRESS)")
	flags.StringVar(&c.Token, "token", "", "bearer `token`, or @file to read it from a file (env KVTIER_TOKEN)")
	flags.BoolVar(&c.TLS, "tls", false, "use TLS with the system's root CAs (env KVTIER_TLS)")
	flags.StringVar(&c.TLSCA, "tls-ca", "", "use TLS with the CA in this PEM `file` (env KVTIER_TLS_CA)")
	flags.StringVar(&c.TLSCert, "tls-cert", "", "PEM `file` with the client certificate (env KVTIER_TLS_CERT)")
	flags.StringVar(&c.TLSKey, "tls-key", "", "PEM `file` with the client's private key (env KVTIER_TLS_KEY)")
	flags.StringVar(&c.TLSName, "tls-name", "",
		"expected `name` in the node's certificate, if not the --address host (env KVTIER_TLS_NAME)")
}

// connectionFromEnv reads the KVTIER_* connection variables.
func connectionFromEnv() (c connection, err error) {
	c = connection{
		Addresses: strings.FieldsFunc(os.Getenv("KVTIER_ADDRESS"), func(r rune) bool { return r == ',' || r == ' ' }),
		Token:     os.Getenv("KVTIER_TOKEN"),
		TLSCA:     os.Getenv("KVTIER_TLS_CA"),
		TLSCert:   os.Getenv("KVTIER_TLS_CERT"),
		TLSKey:    os.Getenv("KVTIER_TLS_KEY"),
		TLSName:   os.Getenv("KVTIER_TLS_NAME"),
	}
	if len(c.Addresses) == 0 {
		c.Socket = cmp.Or(os.Getenv("KVTIER_ADMIN_SOCKET"), os.Getenv("KVTIER_SOCKET"))
	}
	if c.TLS, err = strconv.ParseBool(cmp.Or(os.Getenv("KVTIER_TLS"), "false")); err != nil {
		return c, Usagef("KVTIER_TLS must be true or false")
	}
	return c, nil
}

func (c connection) hasEndpoint() bool { return c.Socket != "" || len(c.Addresses) > 0 }

// withFallback returns c with its unset fields taken from base.
func (c connection) withFallback(base connection) connection {
	if !c.hasEndpoint() {
		c.Socket, c.Addresses = base.Socket, base.Addresses
	}
	c.Token = cmp.Or(c.Token, base.Token)
	c.TLS = c.TLS || base.TLS
	c.TLSCA = cmp.Or(c.TLSCA, base.TLSCA)
	c.TLSCert = cmp.Or(c.TLSCert, base.TLSCert)
	c.TLSKey = cmp.Or(c.TLSKey, base.TLSKey)
	c.TLSName = cmp.Or(c.TLSName, base.TLSName)
	return c
}

// makePathsAbsolute lets a saved connection work from any directory.
func (c *connection) makePathsAbsolute() (err error) {
	tokenFile, isFile := strings.CutPrefix(c.Token, "@")
	if !isFile {
		tokenFile = ""
	}

	for _, path := range []*string{&c.Socket, &c.TLSCA, &c.TLSCert, &c.TLSKey, &tokenFile} {
		if *path == "" {
			continue
		}
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}
	if isFile {
		c.Token = "@" + tokenFile
	}
	return nil
}

// configs returns one client configuration per endpoint. Its errors are usage errors.
func (c connection) configs() ([]client.Config, error) {
	if c.Socket != "" && len(c.Addresses) > 0 {
		return nil, Usagef("--socket and --address are mutually exclusive")
	}

	token, err := readSecret(c.Token)
	if err != nil {
		return nil, Usagef("--token: %w", err)
	}
	cfg := client.Config{Engine: "kvtier", EngineVersion: Version, Token: token}

	if len(c.Addresses) == 0 {
		if cfg.Socket = c.Socket; cfg.Socket == "" {
			cfg.Socket = config.FindSocket()
		}
		if err := config.CheckSocketDir(cfg.Socket); err != nil {
			return nil, &UsageError{Err: err}
		}
		return []client.Config{cfg}, nil
	}

	// Each address needs its own TLS configuration, because the expected server name defaults to
	// its host.
	var all []client.Config
	for _, address := range c.Addresses {
		cfg.Address = address
		if cfg.TLS, err = c.tlsConfig(address); err != nil {
			return nil, &UsageError{Err: err}
		}
		all = append(all, cfg)
	}
	return all, nil
}

// readSecret returns text, or the contents of the file if text has the form @file.
// Surrounding whitespace, which no token has, is removed.
func readSecret(text string) (string, error) {
	name, isFile := strings.CutPrefix(text, "@")
	if !isFile {
		return strings.TrimSpace(text), nil
	}
	data, err := os.ReadFile(name)
	return strings.TrimSpace(string(data)), err
}

// tlsConfig returns the TLS configuration for address, or nil for plaintext.
func (c connection) tlsConfig(address string) (*tls.Config, error) {
	// A CA or a client certificate implies TLS, even without --tls.
	if c.TLSCA == "" && !c.TLS && c.TLSCert == "" {
		return nil, nil //nolint:nilnil // plaintext
	}

	cfg := &tls.Config{MinVersion: tls.VersionTLS13, ServerName: c.TLSName}

	// A given CA replaces the system's root CAs instead of adding to them.
	if c.TLSCA != "" {
		pem, err := os.ReadFile(c.TLSCA)
		if err != nil {
			return nil, fmt.Errorf("--tls-ca: %w", err)
		}
		cfg.RootCAs = x509.NewCertPool()
		if !cfg.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("--tls-ca: %s holds no certificate", c.TLSCA)
		}
	}

	if (c.TLSCert == "") != (c.TLSKey == "") {
		return nil, errors.New("--tls-cert and --tls-key must be used together")
	}
	if c.TLSCert != "" {
		pair, err := tls.LoadX509KeyPair(c.TLSCert, c.TLSKey)
		if err != nil {
			return nil, fmt.Errorf("--tls-cert: %w", err)
		}
		cfg.Certificates = []tls.Certificate{pair}
	}

	// Without --tls-name, the node's certificate must match the host that is dialed.
	if cfg.ServerName == "" {
		host, _, err := net.SplitHostPort(address)
		if err != nil {
			return nil, fmt.Errorf("--address %q is not host:port: %w", address, err)
		}
		cfg.ServerName = host
	}
	return cfg, nil
}

// Target selects the node that a command connects to: from flags, then the environment, then the
// current context (a saved connection), and finally the user's default socket.
type Target struct {
	flags   connection
	context string
	cmd     *cobra.Command // receives warnings; set by Bind
}

// Bind adds the connection flags to cmd and its subcommands.
func (t *Target) Bind(cmd *cobra.Command) {
	t.cmd = cmd
	t.flags.bind(cmd.PersistentFlags())
	cmd.PersistentFlags().StringVar(&t.context, "context", "",
		"use the saved connection with this `name` (env KVTIER_CONTEXT)")
	_ = cmd.RegisterFlagCompletionFunc("context", completeContexts) // the flag exists
}

// resolve merges the flags, the environment and the selected context into one connection.
//
// Credentials must not reach an endpoint that they were not meant for. So --context ignores the
// environment, and an endpoint from the flags or the environment ignores the current context.
func (t *Target) resolve() (connection, error) {
	env, err := connectionFromEnv()
	if err != nil {
		return env, err
	}

	// Without --context, the environment fills in for missing flags. If that yields an endpoint, no
	// saved context is consulted.
	name, explicit := t.context, t.flags
	if name == "" {
		name, explicit = os.Getenv("KVTIER_CONTEXT"), t.flags.withFallback(env)
		if explicit.hasEndpoint() {
			return explicit, nil
		}
	}

	// Fill the remaining settings from the named context, or else from the current one.
	file, err := loadContexts()
	if err != nil {
		return explicit, &UsageError{Err: err}
	}
	if name = cmp.Or(name, file.Current); name == "" {
		return explicit, nil
	}
	saved, err := file.find(name)
	return explicit.withFallback(saved), err
}

// Run connects to the node and calls do. If the node is unreachable, the error includes a
// diagnosis. If the node is cut off from its cluster or behind it, Run prints a warning afterwards.
func (t *Target) Run(ctx context.Context, do func(context.Context, *admin.Client) error) error {
	return t.run(ctx, func(ctx context.Context, a *admin.Client) error {
		err := do(ctx, a)
		if stale := RequireCurrent(a); stale != nil && t.cmd != nil && !errors.Is(err, errStale) {
			fmt.Fprintln(t.cmd.ErrOrStderr(), "warning:", stale)
		}
		return err
	})
}

var errStale = errors.New("the node that answered is cut off or behind")

// RequireCurrent returns an error if the node was cut off or behind when it answered the latest call.
// A command whose exit code is a verdict must not succeed on such an answer.
func RequireCurrent(a *admin.Client) error {
	if reason := a.StaleReason(); reason != "" {
		return fmt.Errorf("%w: %s; its answer may be out of date, so ask another node", errStale, reason)
	}
	return nil
}

// run is Run without the warning.
//
// Among several endpoints, it uses the first that responds. do runs at most once, because it may not
// be safe to repeat.
func (t *Target) run(ctx context.Context, do func(context.Context, *admin.Client) error) error {
	c, err := t.resolve()
	if err != nil {
		return err
	}
	endpoints, err := c.configs()
	if err != nil {
		return err
	}

	// With a single endpoint there is nothing to choose, so skip the probe.
	if len(endpoints) == 1 {
		_, err := runAt(ctx, endpoints[0], do)
		return err
	}

	// Find a responding endpoint with a read-only call. A node that answers with an error still
	// counts as responding.
	probe := func(ctx context.Context, a *admin.Client) error {
		ctx, cancel := context.WithTimeout(ctx, endpointTimeout)
		defer cancel()
		_, err := a.Status(ctx)
		return err
	}

	errs := []error{errors.New("no endpoint responded")}
	for _, cfg := range endpoints {
		reached, err := runAt(ctx, cfg, probe)
		if reached || ctx.Err() != nil {
			_, err := runAt(ctx, cfg, do)
			return err
		}
		errs = append(errs, fmt.Errorf("%s: %w", cfg.Address, err))
	}
	return errors.Join(errs...)
}

// runAt calls do with a client for one endpoint. reached is false if the node did not respond.
func runAt(
	ctx context.Context,
	cfg client.Config,
	do func(context.Context, *admin.Client) error,
) (reached bool, _ error) {
	adminClient, err := admin.Open(cfg)
	if err != nil {
		return true, &UsageError{Err: err}
	}
	defer adminClient.Close() //nolint:errcheck // nothing to flush

	err = do(ctx, adminClient)
	if errors.Is(err, paging.ErrUnavailable) && !kvstatus.FromNode(err) {
		return false, diagnoseConnection(ctx, cfg, err)
	}
	return !errors.Is(err, paging.ErrExpired) && !errors.Is(err, context.DeadlineExceeded), err
}

// CompleteNodeFlag makes the shell suggest node names for a flag of cmd.
func (t *Target) CompleteNodeFlag(cmd *cobra.Command, flag string) {
	_ = cmd.RegisterFlagCompletionFunc(flag, t.CompleteNodes) // fails only for an unknown flag
}

// CompleteNodes is a cobra.CompletionFunc that suggests the names of the cluster's nodes.
func (t *Target) CompleteNodes(cmd *cobra.Command, _ []string, _ string) (names []string, _ cobra.ShellCompDirective) {
	ctx, cancel := context.WithTimeout(cmd.Context(), endpointTimeout)
	defer cancel()

	// If no node responds, there are no suggestions.
	_ = t.run(ctx, func(ctx context.Context, a *admin.Client) error {
		nodes, err := a.Nodes(ctx)
		for _, n := range nodes {
			names = append(names, n.Name)
		}
		return err
	})
	return names, cobra.ShellCompDirectiveNoFileComp
}
