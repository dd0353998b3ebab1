package server_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// registerAliases registers the layout of testNamespace(4096, onePart) with aliases.
func (n testNode) registerAliases(t *testing.T, token string, aliases ...string) error {
	t.Helper()
	_, err := kvtierv1.NewPagesServiceClient(dialRaw(t, n.Config.Socket, token)).RegisterNamespace(t.Context(),
		&kvtierv1.RegisterNamespaceRequest{Layout: wireLayout(4096, onePart), Aliases: aliases})
	return err
}

// A purge by alias covers every namespace of the model, also after a restart, but only in the
// tenant that has the alias.
func TestPurgeByAlias(t *testing.T) {
	t.Parallel()
	cfg := twoTenantsConfig(t)
	disk := ramAndDiskConfig(t)
	cfg.Dir, cfg.NVMeBytes = disk.Dir, disk.NVMeBytes
	hashes := blockHashes(0, 4)

	// forEach visits two layouts of the model in each tenant. Only the first one is given an alias.
	forEach := func(node testNode, visit func(token string, c *client.Client, ns paging.NamespaceID)) {
		for _, token := range []string{tokenA, tokenB} {
			for _, pageBytes := range []uint64{4096, 8192} {
				c := node.client(t, client.Config{Engine: "test", Token: token})
				visit(token, c, must(c.RegisterNamespace(t.Context(), testNamespace(pageBytes, onePart))))
			}
		}
	}

	node := startNode(t, cfg)
	if err := node.registerAliases(t, tokenA, "served"); err != nil {
		t.Fatal(err)
	}
	forEach(node, func(_ string, c *client.Client, ns paging.NamespaceID) { writeDurably(t, c, ns, hashes) })
	node.Stop()

	node = startNode(t, cfg)
	operator := kvtierv1.NewAdminServiceClient(dialRaw(t, node.Config.Socket, tokenOperator))
	purge := func(tenant string) error {
		selector := &kvtierv1.NamespaceSelector{Tenant: tenant, Model: "served"}
		_, err := operator.Purge(t.Context(), &kvtierv1.PurgeRequest{Selector: selector})
		return err
	}
	if err := purge("b"); err == nil || !strings.Contains(err.Error(), "nothing matches") {
		t.Errorf("purge in the tenant without the alias: got %v, want no match", err)
	}
	if err := purge(""); err != nil {
		t.Fatal(err)
	}

	forEach(node, func(token string, c *client.Client, ns paging.NamespaceID) {
		want := map[string]int{tokenA: 0, tokenB: len(hashes)}[token]
		if got := fetchPrefix(t, c, ns, hashes, onePart); got != want {
			t.Errorf("%s: %d blocks hit, want %d", token, got, want)
		}
	})
}

// Every node of a cluster knows an alias, but routes only to the engines that serve it.
func TestAliasesInACluster(t *testing.T) {
	t.Parallel()
	first := startNamedNode(t, "first", "")
	cfg := clusterConfig(t, first.PeerAddr())
	cfg.HTTPListen = "127.0.0.1:0"
	second := startNode(t, cfg)

	for _, name := range []string{"prod", "canary"} {
		instance := &kvtierv1.EngineInstance{Id: name, Model: "m", Url: "http://" + name, Aliases: []string{name}}
		first.attachRaw(t, noToken, &kvtierv1.Hello{Instance: instance})
		if err := first.registerAliases(t, noToken, name); err != nil {
			t.Fatal(err)
		}
	}

	adminClient := second.adminClient(t)
	for _, name := range []string{"prod", "canary"} {
		testutil.Eventually(t, "the other node lists the namespace under "+name, func() bool {
			list, err := adminClient.Namespaces(t.Context(), paging.Selector{Model: name})
			return err == nil && len(list.Namespaces) == 1 && len(list.Namespaces[0].Aliases) == 2
		})
		for session := range 8 {
			var body string
			testutil.Eventually(t, "a route is found", func() bool {
				var status int
				status, body = second.getRoute(t, nil, noToken, fmt.Sprintf("model=%s&session=%d", name, session))
				return status == http.StatusOK
			})
			if !strings.Contains(body, "http://"+name) {
				t.Errorf("route for %s: %s", name, body)
			}
		}
	}
}

func TestAliasesAreLimited(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	for _, bad := range [][]string{{""}, {strings.Repeat("x", 257)}, strings.Split("abcdefghijklmnopq", "")} {
		if err := node.registerAliases(t, noToken, bad...); err == nil {
			t.Errorf("aliases %q were accepted", bad)
		}
	}

	// The oldest alias makes room for a new one.
	for i := range paging.MaxAliases + 1 {
		if err := node.registerAliases(t, noToken, fmt.Sprint("name", i)); err != nil {
			t.Fatal(err)
		}
	}
	for name, want := range map[string]error{"name0": paging.ErrNotFound, "name1": nil} {
		if _, err := node.adminClient(t).Purge(t.Context(), paging.Selector{Model: name}); !errors.Is(err, want) {
			t.Errorf("purge %s: got %v, want %v", name, err, want)
		}
	}
}

// Neither long names nor many models under one alias let a tenant block the purge of another's model.
func TestAliasesCannotBlockAPurge(t *testing.T) {
	t.Parallel()
	for _, models := range []int{1, 100} {
		node, hashes := startNode(t, twoTenantsConfig(t)), blockHashes(0, 4)
		victim, spec := node.client(t, client.Config{Engine: "test", Token: tokenB}), testNamespace(4096, onePart)
		ns := must(victim.RegisterNamespace(t.Context(), spec))
		write(t, victim, ns, hashes)

		attacker := kvtierv1.NewPagesServiceClient(dialRaw(t, node.Config.Socket, tokenA))
		for i := range models {
			layout := wireLayout(4096, onePart)
			layout.Model = fmt.Sprintf("%0*d", paging.MaxNameBytes, i)
			must(attacker.RegisterNamespace(t.Context(),
				&kvtierv1.RegisterNamespaceRequest{Layout: layout, Aliases: []string{spec.Layout.Model}}))
		}

		operator := kvtierv1.NewAdminServiceClient(dialRaw(t, node.Config.Socket, tokenOperator))
		for _, model := range []string{spec.Layout.Model, fmt.Sprintf("%0*d", paging.MaxNameBytes, 0)} {
			selector := &kvtierv1.NamespaceSelector{Model: model}
			if _, err := operator.Purge(t.Context(), &kvtierv1.PurgeRequest{Selector: selector}); err != nil {
				t.Errorf("%d models: %v", models, err)
			}
		}
		if got := fetchPrefix(t, victim, ns, hashes, onePart); got != 0 {
			t.Errorf("%d models: %d purged blocks hit", models, got)
		}
	}
}
