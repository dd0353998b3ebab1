//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

// runbookSite is three simulated servers and an operator's workstation. See testdata/runbook.
type runbookSite struct {
	t   *testing.T
	net *testNet
	dir string
}

// newRunbookSite creates the servers gpu-1 to gpu-3. Each has a network namespace and its own
// system directories, and is reached through fake ssh and systemctl commands.
func newRunbookSite(t *testing.T) *runbookSite {
	network, err := newTestNet(t, faultClusterNodes)
	if err != nil {
		t.Skipf("the runbooks need network namespaces: %v", err)
	}

	s := &runbookSite{t: t, net: network, dir: t.TempDir()}
	repository, _ := filepath.Abs("../..")
	setup := fmt.Sprintf(
		"mkdir bin; ln -s %s bin/kvtier; ln -s %s/deploy deploy; cp %[2]s/test/e2e/testdata/runbook/* bin\n",
		daemonBinary(t),
		repository,
	)
	setup += "echo 127.0.0.1 localhost > hosts\n"
	for i := range faultClusterNodes {
		setup += fmt.Sprintf("echo %s gpu-%d >> hosts\n", network.address(i), i+1)
	}
	for i := range faultClusterNodes {
		setup += fmt.Sprintf(`mkdir -p gpu-%d && cd gpu-%[1]d
			mkdir -p etc run var/lib usr/local/bin
			cp -r ../hosts /etc/passwd /etc/group /etc/login.defs /etc/pam.d /etc/security etc
			sed -i 's/.* gpu-%[1]d$/127.0.1.1 gpu-%[1]d/' etc/hosts # as Debian's installer does
			cp ../bin/systemctl usr/local/bin
			echo %s > namespace && cd ..
			`, i+1, network.namespace(i))
	}
	if out, err := exec.Command("sh", "-ec", "cd "+s.dir+"\n"+setup).CombinedOutput(); err != nil {
		t.Fatalf("set up the servers: %v\n%s", err, out)
	}

	t.Cleanup(func() {
		s.run("stop", "for node in gpu-1 gpu-2 gpu-3; do ssh $node systemctl stop kvtier; done")
		for i := 0; t.Failed() && i < faultClusterNodes; i++ {
			log, _ := os.ReadFile(fmt.Sprintf("%s/gpu-%d/run/kvtier.log", s.dir, i+1))
			t.Logf("gpu-%d:\n%s", i+1, log[max(0, len(log)-3000):])
		}
	})
	return s
}

// run executes a script on the workstation. Every command must succeed.
func (s *runbookSite) run(what, script string) string {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, "ip", "netns", "exec", s.net.hub(), "unshare", "--mount",
		"bash", "-euxc", "mount --bind hosts /etc/hosts\n"+script)
	cmd.Dir = s.dir
	cmd.Env = []string{"PATH=" + s.dir + "/bin:" + os.Getenv("PATH"), "HOME=" + s.dir, "SERVERS=" + s.dir}
	out, err := cmd.CombinedOutput()
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", what, err, out[max(0, len(out)-3000):])
	}
	return string(out)
}

// shellBlock matches a fenced shell block in Markdown, capturing its indentation and its text.
var shellBlock = regexp.MustCompile("(?ms)^( *)```sh\n(.*?)^ *```")

// runRunbook runs all shell blocks of a runbook as one script.
func (s *runbookSite) runRunbook(runbook string) {
	s.t.Helper()
	text, err := os.ReadFile(filepath.Join("../../docs/runbooks", runbook))
	if err != nil {
		s.t.Fatal(err)
	}

	var script strings.Builder
	for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		for line := range strings.Lines(block[2]) {
			script.WriteString(strings.TrimPrefix(line, block[1]))
		}
	}

	// Runbooks leave a loop with "|| break" when a step fails. Make that fail the test.
	// The simulated servers have no drives, so their caches go below their own /var/lib.
	forSite := strings.NewReplacer("|| break", "|| exit 1", "/mnt/nvme", "/var/lib/nvme")
	s.run(runbook, forSite.Replace(script.String()))
}

// startStore serves the bucket of install.md, and gives the operator its AWS files.
func (s *runbookSite) startStore() *s3test.Server {
	store := s3test.Start(s.t)
	store.Inject(s3test.Refuse(http.StatusForbidden, "InvalidAccessKeyId").If(func(r *http.Request) bool {
		return !strings.Contains(r.Header.Get("Authorization"), "Credential=runbook/")
	}))

	listener := s.net.listenInHub()
	server := &http.Server{Handler: http.StripPrefix("/my-bucket", store), ReadHeaderTimeout: time.Minute}
	go func() { _ = server.Serve(listener) }()
	s.t.Cleanup(func() { _ = server.Close() })

	s.run("write the AWS files", fmt.Sprintf(`mkdir kvtier-aws && cd kvtier-aws
		printf '[default]\nregion = us-east-1\nendpoint_url = http://%s\n' > config
		printf '[default]\naws_access_key_id = runbook\naws_secret_access_key = secret\n' > credentials`,
		listener.Addr()))
	return store
}

// awaitStore waits until the metrics of every node say that it uses the object store.
func (s *runbookSite) awaitStore() {
	s.run("wait for the object store", `for node in gpu-1 gpu-2 gpu-3; do
			until curl -fsS http://$node:7446/metrics | grep -x 'kvtier_object_store_up 1'; do sleep 1; done
		done`)
}

// checkAccess checks that only the console's token signs in, and that an engine can read no secret.
func (s *runbookSite) checkAccess() {
	s.run("sign in to the console", `
		status() { curl -sS -o /dev/null -w '%{http_code}' --cacert certs/ca.pem "$@"; }
		sign_in() {
			status -H 'Content-Type: application/json' -d '{}' "$@" https://$node:7447/ui/api/AdminService/ListNodes
		}
		for node in gpu-1 gpu-2 gpu-3; do
			test $(status https://$node:7447/ui/) = 200
			test $(sign_in --oauth2-bearer $(cat certs/console.token)) = 200
			test $(sign_in --oauth2-bearer $(cat certs/chat.token)) = 403
			test $(sign_in) = 403
		done`)

	s.run("act as an engine's user", `
		as_engine="ssh gpu-1 setpriv --reuid nobody --regid kvtier --clear-groups"
		$as_engine test -w /run/kvtier/kvtier.sock
		readable=$($as_engine find /etc/kvtier -type f -readable)
		test -z "$readable"`)
}

// dockerMount matches the volume in the engine guide's Docker recipe, capturing its two paths and its options.
var dockerMount = regexp.MustCompile(`docker run -v ([^:]+):([^: ]+):?(\S*)`)

// checkRootContainer attacks a node as root in the container of a chat engine, which has Docker's capabilities.
func (s *runbookSite) checkRootContainer() {
	guide, err := os.ReadFile("../../docs/guides/install.md")
	mount := dockerMount.FindSubmatch(guide)
	if mount == nil {
		s.t.Fatalf("the installation guide has no Docker recipe: %v", err)
	}

	ctx, hashes := s.t.Context(), []paging.BlockHash{{7}, {8}}
	victim, ns := s.attach("gpu-1", "batch")
	_, err = victim.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
		func(int, int, []byte) error { return nil })
	if err != nil {
		s.t.Fatal(err)
	}

	s.run("attack from a container", fmt.Sprintf(`ssh gpu-1 unshare --mount --net --ipc sh -eux <<END
		mount --bind -o rw,%[3]s %[1]s %[2]s
		mount -t tmpfs none /var/lib && mount -t tmpfs none /etc/kvtier
		caps=-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_raw,+sys_chroot,+mknod
		refused() {
			want=\$1 && shift
			if out=\$(setpriv --bounding-set \$caps "\$@" 2>&1); then exit 1; fi
			echo "\$out" | grep -iE "\$want"
		}

		purge="kvtier purge --tenant batch --yes --socket %[2]s/kvtier.sock"
		refused denied \$purge
		refused denied \$purge --token=$(cat certs/chat.token)
		refused denied setpriv --reuid kvtier --regid kvtier --clear-groups \$purge
		for socket in %[2]s/kvtier.sock %[2]s/kvtier-fd.sock; do
			refused read-only mv \$socket \$socket.real
			refused read-only chmod 0 \$socket
		done
		refused 'denied|superuser' mount -o remount,bind,rw %[2]s
		test -z "\$(find %[2]s -name 'admin*')"
END`, mount[1], mount[2], mount[3]))

	lease, err := victim.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 10 * time.Second})
	if err != nil || lease.UsableBlocks != len(hashes) {
		s.t.Fatalf("the other tenant has lost blocks: %v", err)
	}
	lease.ReleaseAsync()
	s.run("act as root on the server", "ssh gpu-1 kvtier status --socket /var/lib/kvtier/admin.sock")
}

// checkAdvertisedNames checks that clients are redirected to the names that the certificates cover.
func (s *runbookSite) checkAdvertisedNames() {
	s.run("list the advertised addresses", `kvtier nodes -o json > nodes.json
		for node in gpu-1 gpu-2 gpu-3; do grep -F "$node:7440" nodes.json; done`)
}

func runbookNamespace() paging.Namespace {
	return paging.Namespace{Layout: paging.Layout{
		Model: "runbook", DType: "bf16", KVDType: "bf16", Attention: "gqa", EngineLayout: "test/LBNHC",
		Layers: 2, KVHeads: 2, HeadDim: 64, TP: 1, PP: 1, CP: 1, HashAlgorithm: "vllm/sha256_cbor", BlockTokens: 16,
		Parts: []paging.Part{{Name: "kv", PageBytes: 16 << 10, BlocksPerPage: 1}},
	}}
}

// attach connects to a server's node as an engine of a tenant.
func (s *runbookSite) attach(server, tenant string) (*client.Client, paging.NamespaceID) {
	token, err := os.ReadFile(filepath.Join(s.dir, "certs", tenant+".token"))
	if err != nil {
		s.t.Fatal(err)
	}
	c, err := client.Open(s.t.Context(), client.Config{
		Socket: filepath.Join(s.dir, server, "run/kvtier/kvtier.sock"),
		Token:  strings.TrimSpace(string(token)),
		Engine: "runbook",

		StallTimeout: time.Minute, CallTimeout: time.Minute, DialTimeout: time.Minute,
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = c.Close() })

	ns, err := c.RegisterNamespace(s.t.Context(), runbookNamespace())
	if err != nil {
		s.t.Fatal(err)
	}
	return c, ns
}

// checkCache checks that a prompt reaches another node and the object store, but not another tenant.
func (s *runbookSite) checkCache(store *s3test.Server) {
	s.awaitStore()
	ctx, hashes := s.t.Context(), []paging.BlockHash{{1}, {2}, {3}}
	writer, ns := s.attach("gpu-1", "chat")
	_, err := writer.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
		func(int, int, []byte) error { return nil })
	if err != nil {
		s.t.Fatal(err)
	}

	hits := func(c *client.Client, ns paging.NamespaceID) int {
		lease, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 10 * time.Second})
		if err != nil {
			s.t.Fatal(err)
		}
		defer lease.ReleaseAsync()
		return lease.UsableBlocks
	}
	reader, ns := s.attach("gpu-2", "chat")
	testutil.Eventually(s.t, "a hit on another node", func() bool { return hits(reader, ns) == len(hashes) })
	if n := hits(s.attach("gpu-2", "batch")); n != 0 {
		s.t.Errorf("another tenant hit %d blocks", n)
	}

	testutil.EventuallyWithin(s.t, 2*time.Minute, "an upload", func() bool {
		return slices.ContainsFunc(store.Keys(), func(key string) bool { return strings.Contains(key, "/packs/") })
	})
}

// The commands in docs/runbooks work when they are run as written.
func TestRunbooks(t *testing.T) {
	testutil.SkipIfShort(t)
	s := newRunbookSite(t)
	store := s.startStore()
	s.runRunbook("install.md")
	s.checkAccess()
	s.checkAdvertisedNames()
	s.checkCache(store)
	s.checkRootContainer()

	s.runRunbook("upgrade.md")
	s.runRunbook("rotate-certificates.md")

	s.run("lose two servers", `for node in gpu-2 gpu-3; do
			ssh $node systemctl stop kvtier
			ssh $node rm -rf /var/lib/kvtier
		done
		if kvtier health; then exit 1; fi`)
	s.runRunbook("lost-quorum.md")
	s.awaitStore()

	s.runRunbook("replace-node.md")
	if nodes := s.run("list the nodes", "kvtier nodes -o json"); strings.Count(nodes, `"peerAddress"`) != 2 {
		t.Errorf("want two nodes:\n%s", nodes)
	}
}
