package admincmd

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// File names in a CA directory.
const (
	caFile    = "ca.pem"
	caKeyFile = "ca-key.pem"
)

// newCert returns the "cert" command. Its subcommands work on local files and need no node.
func newCert(out *cli.Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cert",
		Short: "Create TLS certificates and gossip keys",
		Long: `Create a certificate authority (CA) and issue certificates from it. To use your own CA
instead, give each certificate one of these URI subject alternative names:

  kvtier://CLUSTER/node/NAME
  kvtier://CLUSTER/client/NAME?role=ROLE&tenant=TENANT

A typical setup:

  kvtier cert ca --dir certs --cluster prod
  kvtier cert issue --dir certs --node a --host a.example.org --host 10.0.0.1
  kvtier cert issue --dir certs --client vllm-1 --role engine --tenant default
  kvtier cert gossip-key --file certs/gossip.key

Files are created with mode 0600 and are never replaced without --force. A running node
reloads changed certificates. Keep ca-key.pem off the nodes.`,
		Args: cli.NoArgs,
		RunE: cli.ShowHelp,
	}
	cmd.AddCommand(newCertCA(out), newCertIssue(out), newCertGossipKey(out))
	return cmd
}

// certOutput describes a created certificate.
type certOutput struct {
	Identity    string    `json:"identity"`
	Cluster     string    `json:"cluster"`
	Certificate string    `json:"certificate"`
	Key         string    `json:"key"`
	CA          string    `json:"ca,omitempty"`
	Hosts       []string  `json:"hosts,omitempty"`
	NotAfter    time.Time `json:"notAfter"`
}

func printCertificate(out *cli.Output, c *certOutput) error {
	if out.IsJSON() {
		return out.JSON(c)
	}
	rows := [][]string{{"identity", c.Identity}, {"certificate", c.Certificate}, {"key", c.Key}}
	if c.CA != "" {
		rows = append(rows, []string{"authority", c.CA})
	}
	if len(c.Hosts) > 0 {
		rows = append(rows, []string{"hosts", strings.Join(c.Hosts, ", ")})
	}
	return out.Table(nil, append(rows, []string{"valid until", c.NotAfter.Local().Format(time.RFC1123)}))
}

// certError turns invalid input into a usage error, and suggests --force for an existing file.
func certError(err error) error {
	switch {
	case errors.Is(err, fs.ErrExist):
		return fmt.Errorf("%w; use --force to replace it", err)
	case errors.Is(err, paging.ErrInvalid):
		return &cli.UsageError{Err: err}
	}
	return err
}

func newCertCA(out *cli.Output) *cobra.Command {
	var dir, cluster string
	var validity time.Duration
	var force bool
	cmd := &cobra.Command{
		Use:     "ca",
		Short:   "Create a cluster's certificate authority",
		Example: "  kvtier cert ca --dir certs --cluster prod",
		Args:    cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			if validity < time.Hour {
				return cli.Usagef("--valid-for: %v: want at least an hour", validity)
			}

			_, pair, err := auth.NewAuthority(cluster, time.Now(), validity)
			if err == nil {
				err = os.MkdirAll(dir, 0o700)
			}

			created := &certOutput{
				Cluster:     cluster,
				Certificate: filepath.Join(dir, caFile),
				Key:         filepath.Join(dir, caKeyFile),
			}

			if err == nil {
				files := []auth.File{
					{Path: created.Key, Bytes: pair.Key},
					{Path: created.Certificate, Bytes: pair.Cert},
				}
				err = auth.WriteFiles(files, force)
			}
			if err != nil {
				return certError(err)
			}

			created.Identity = "CA for cluster " + cluster
			created.NotAfter = pair.Leaf.NotAfter
			return printCertificate(out, created)
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&dir, "dir", "certs", "`directory` to write ca.pem and ca-key.pem into")
	flags.StringVar(&cluster, "cluster", "kvtier", "cluster `name`, included in every certificate")
	flags.DurationVar(&validity, "valid-for", auth.AuthorityValidity, "validity period of the CA")
	flags.BoolVar(&force, "force", false, "replace an existing CA, which invalidates the certificates it issued")
	return cmd
}

func newCertIssue(out *cli.Output) *cobra.Command {
	var dir, outputDir, nodeID string
	var node, client string
	var force bool
	request := auth.CertRequest{Validity: auth.CertificateValidity}
	cmd := &cobra.Command{
		Use:     "issue",
		Short:   "Issue a node or client certificate",
		Example: "  kvtier cert issue --dir certs --node a --host 10.0.0.1",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if (node == "") == (client == "") {
				return cli.Usagef("specify exactly one of --node and --client")
			}

			// A client certificate without --role gets the engine role.
			request.Identity.Kind = auth.Client
			request.Identity.Name = client
			if node != "" {
				request.Identity.Kind = auth.Node
				request.Identity.Name = node
			} else if request.Identity.Role == "" {
				request.Identity.Role = auth.RoleNameEngine
			}

			// --id adds the name by which peers address that particular node.
			if nodeID != "" {
				raw, err := hex.DecodeString(nodeID)
				if err != nil || len(raw) != len(ids.NodeID{}) || node == "" {
					return cli.Usagef("--id requires --node and must have 32 hex digits")
				}
				request.Names = []string{peer.NodeName(ids.NodeID(raw))}
			}

			created, err := issueCertificate(dir, outputDir, force, &request)
			if err != nil {
				return certError(err)
			}
			return printCertificate(out, created)
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&dir, "dir", "certs", "`directory` that contains the CA")
	flags.StringVar(&outputDir, "to", "", "output `directory` (default: --dir)")
	flags.StringVar(&node, "node", "", "issue a node certificate with this `name`")
	flags.StringVar(&client, "client", "", "issue a client certificate with this `name`")
	flags.StringVar(&nodeID, "id", "", "restrict the certificate to the node with this `id`, as shown by kvtier status")
	flags.StringArrayVar(&request.Hosts, "host", nil,
		"DNS `name` or IP address that clients reach the node by; may be repeated")
	flags.StringVar(&request.Identity.Role, "role", "", "client `role`: engine (default), operator or read-only")
	flags.StringVar(&request.Identity.Tenant, "tenant", "", "`tenant` that the client belongs to")
	flags.DurationVar(&request.Validity, "valid-for", request.Validity, "validity period, capped at the CA's expiry")
	flags.BoolVar(&force, "force", false, "replace existing files")
	return cmd
}

// issueCertificate signs a certificate with the CA in caDir. It writes KIND-NAME.pem and
// KIND-NAME-key.pem to outputDir, which defaults to caDir.
func issueCertificate(caDir, outputDir string, force bool, r *auth.CertRequest) (*certOutput, error) {
	created := &certOutput{CA: filepath.Join(caDir, caFile), Hosts: r.Hosts}
	authority, err := auth.ReadAuthority(created.CA, filepath.Join(caDir, caKeyFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w; create a CA with \"kvtier cert ca --dir %s\"", err, caDir)
	}
	if err != nil {
		return nil, err
	}

	pair, err := authority.Issue(*r, time.Now())
	if err != nil {
		return nil, err
	}
	if outputDir == "" {
		outputDir = caDir
	}
	if err := os.MkdirAll(outputDir, 0o700); err != nil {
		return nil, err
	}

	// Report the expiry and identity from the signed certificate, not from the request: the
	// validity is capped at the CA's expiry.
	base := filepath.Join(outputDir, string(r.Identity.Kind)+"-"+r.Identity.Name)
	created.Certificate = base + ".pem"
	created.Key = base + "-key.pem"
	created.Cluster = authority.Cluster()
	created.NotAfter = pair.Leaf.NotAfter
	created.Identity = pair.Leaf.URIs[0].String()
	files := []auth.File{{Path: created.Key, Bytes: pair.Key}, {Path: created.Certificate, Bytes: pair.Cert}}
	return created, auth.WriteFiles(files, force)
}

func newCertGossipKey(out *cli.Output) *cobra.Command {
	var file string
	var force bool
	cmd := &cobra.Command{
		Use:     "gossip-key",
		Short:   "Create the gossip encryption key shared by all nodes",
		Example: "  kvtier cert gossip-key --file certs/gossip.key",
		Args:    cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			key := auth.NewGossipKey()
			if file == "" {
				if out.IsJSON() {
					return out.JSON(map[string]string{"gossip_key": key})
				}
				return out.Table(nil, [][]string{{key}})
			}
			if err := auth.WriteFiles([]auth.File{{Path: file, Bytes: []byte(key + "\n")}}, force); err != nil {
				return certError(err)
			}

			if out.IsJSON() {
				return out.JSON(map[string]string{"file": file})
			}
			return out.Table(nil, [][]string{{"written", file}})
		},
	}

	cmd.Flags().StringVar(&file, "file", "", "output `file` (default: standard output)")
	cmd.Flags().BoolVar(&force, "force", false, "replace an existing file")
	return cmd
}
