package server_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/servertest"
)

// In a container, an engine sees the socket directory at a different path than the node does, and
// the socket group is a numeric ID without a name.
func TestSocketsInAContainer(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	gid := os.Getegid()
	if os.Geteuid() == 0 {
		gid = 21000
	}
	cfg.SocketGroup = fmt.Sprint(gid)
	n := startNode(t, cfg)

	for _, path := range []string{n.Config.Socket, n.Config.FDSocket} {
		if got := must(os.Stat(path)).Sys().(*syscall.Stat_t).Gid; int(got) != gid {
			t.Errorf("%s has group %d, want %d", path, got, gid)
		}
	}

	// Renaming the directory simulates a mount at another path.
	dir := filepath.Dir(cfg.Socket)
	mountPath := dir + "m"
	if err := os.Rename(dir, mountPath); err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(mountPath)
	mountedSocket := filepath.Join(mountPath, filepath.Base(cfg.Socket))
	c := must(client.Open(t.Context(), withLongTimeouts(client.Config{Socket: mountedSocket})))
	defer c.Close()
	write(t, c, must(c.RegisterNamespace(t.Context(), testNamespace(4096, onePart))), blockHashes(0, 4))
}

// With an admin socket, a lock that an engine holds in the socket directory does not stop the node.
// A second node still cannot take the socket.
func TestEngineCannotLockOutTheNode(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.AdminSocket = filepath.Join(filepath.Dir(cfg.Socket), "admin.sock")
	defer must(datadir.Lock(cfg.Socket + datadir.SocketLockSuffix)).Close()
	startNode(t, cfg)

	second := servertest.Config(t)
	second.FDSocket, second.AdminSocket = second.Socket+".fd", second.Socket
	second.Socket = cfg.Socket
	_, err := server.Open(t.Context(), second, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("second node on the same socket: got %v, want ErrUnavailable", err)
	}
}

// The kubelet keeps a Secret's files behind a symbolic link, which it swaps to rotate them. The
// node must pick up the new certificate.
func TestCertificateFromAMountedSecret(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	dir := t.TempDir()

	// mountSecret writes a new version of the Secret and points the link at it, as the kubelet does.
	mountSecret := func(version string) {
		pair := must(ca.ca.Issue(auth.CertRequest{
			Identity: auth.Identity{
				Kind: auth.Node,
				Name: version,
			},
			Hosts:    []string{"*.kvtier.svc"},
			Validity: time.Hour,
		}, time.Now()))
		errs := []error{os.Mkdir(filepath.Join(dir, version), 0o755)}
		for name, data := range map[string][]byte{
			"tls.crt": pair.Cert, "tls.key": pair.Key, "ca.crt": ca.pair.Cert,
			"gossip.key": []byte(auth.NewGossipKey()),
		} {
			errs = append(errs, os.WriteFile(filepath.Join(dir, version, name), data, 0o440))
			_ = os.Symlink(filepath.Join("..data", name), filepath.Join(dir, name)) // exists the second time
		}
		link := filepath.Join(dir, "..data")
		err := errors.Join(errors.Join(errs...), os.Symlink(version, link+"_tmp"), os.Rename(link+"_tmp", link))
		if err != nil {
			t.Fatal(err)
		}
	}

	mountSecret("first")
	node := startPlaintextNode(t, func(cfg *config.Config) {
		cfg.TLS = config.TLS{Cert: dir + "/tls.crt", Key: dir + "/tls.key", CA: dir + "/ca.crt"}
		cfg.GossipKey = dir + "/gossip.key"
	})
	mountSecret("second")
	testutil.Eventually(t, "the certificate is rotated",
		func() bool { return node.Metrics().TLS.Identity.Name == "second" })

	// A client can connect under a name that matches the wildcard. The node warns that the
	// certificate does not cover its advertised IP address.
	conf := ca.clientConfig(nil)
	conf.ServerName = "pod-7.kvtier.svc"
	if err := callGetStatus(t, dialTCP(t, node, credentials.NewTLS(conf), tokenOperator)); err != nil {
		t.Error(err)
	}
	if warnings := must(node.adminClient(t).Status(t.Context())).Warnings; len(warnings) != 1 ||
		!strings.Contains(warnings[0], "not valid for 127.0.0.1") {
		t.Errorf("got warnings %q, want only one about the advertised address", warnings)
	}
}

// If the certificate does not cover the node's IP address but has a name that resolves to it, the
// node advertises that name.
func TestNodeAdvertisesTheNameInItsCertificate(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	pair := must(ca.ca.Issue(auth.CertRequest{
		Identity: auth.Identity{Kind: auth.Node, Name: "a"},
		Hosts:    []string{"localhost"},
		Validity: time.Hour,
	}, time.Now()))

	n := startPlaintextNode(t, func(cfg *config.Config) {
		cfg.TLS = tlsFiles(t)
		err := errors.Join(os.WriteFile(cfg.TLS.Cert, pair.Cert, 0o600), os.WriteFile(cfg.TLS.Key, pair.Key, 0o600),
			os.WriteFile(cfg.TLS.CA, ca.pair.Cert, 0o600))
		if err != nil {
			t.Fatal(err)
		}
	})

	a := n.adminClient(t)
	testutil.Eventually(t, "the name is advertised", func() bool {
		nodes := must(a.Nodes(t.Context()))
		return len(nodes) == 1 && strings.HasPrefix(nodes[0].RpcAddress, "localhost:")
	})
}
