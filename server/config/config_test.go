package config

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

func TestDefaultsAreValid(t *testing.T) {
	if err := (Config{}).Validate(); err != nil {
		t.Errorf("the zero configuration: %v", err)
	}
	if err := (Config{Dir: "/var/lib/kvtier"}).Validate(); err != nil {
		t.Errorf("with a directory: %v", err)
	}
	if got := (Config{Dir: "x"}).WithDefaults(); got.NVMeBytes == 0 || got.FDSocket != "/run/kvtier/kvtier-fd.sock" {
		t.Errorf("got nvme %v and fd-socket %q, want a default size and a path next to the socket",
			got.NVMeBytes, got.FDSocket)
	}
}

func TestValidateReportsEveryProblem(t *testing.T) {
	longPath := "/" + strings.Repeat("d/", 60) + "s"
	secret := "a-secret-of-some-length"
	for _, c := range []struct {
		name string
		cfg  Config
		want []string // substrings of the error
	}{
		{"several problems",
			Config{RAMBytes: 5, NVMeBytes: 1 << 30, Socket: longPath, FlushAfter: 1, MaxAttachments: -1,
				NUMANodes: []int{-1}},
			[]string{"ram:", "nvme:", "socket:", "flush-after:", "max-attachments:", "numa-node:"}},
		{"staging larger than ram", Config{RAMBytes: 1 << 20, StagingBytes: 2 << 20}, []string{"staging:"}},
		{"same socket", Config{Socket: "/a", FDSocket: "/a"}, []string{"fd-socket:"}},
		{"tls cert without key", Config{TLS: TLS{Cert: "c"}}, []string{"tls: cert and key"}},
		{"client auth without ca", Config{TLS: TLS{Cert: "c", Key: "k", ClientAuth: true}},
			[]string{"tls.client-auth:"}},
		{"bad address", Config{Listen: "nowhere"}, []string{"listen:"}},
		{"advertised wildcards",
			Config{Listen: "127.0.0.1:7440", Advertise: ":7440", PeerAdvertise: "0.0.0.0:7441",
				GossipAdvertise: "[::]:7442"}, []string{"advertise:", "peer-advertise:", "gossip-advertise:"}},
		{"advertise without listen", Config{Advertise: "10.0.0.1:7440"}, []string{"advertise: requires listen"}},
		{"bad port", Config{HTTPListen: "127.0.0.1:99999"}, []string{"http-listen:"}},
		{"all interfaces", Config{Listen: ":7440", HTTPListen: "0.0.0.0:7445"},
			[]string{"listen: :7440", "http-listen: 0.0.0.0:7445"}},
		{"tls without client authentication", Config{Listen: "10.0.0.1:7440", TLS: TLS{Cert: "c", Key: "k"}},
			[]string{"listen:"}},
		{"plaintext on a host name", Config{Listen: "node1.example:7440"}, []string{"listen:"}},
		{"tenants with one tag", Config{Tenants: []Tenant{{Name: "t10251"}, {Name: "t7493"}}},
			[]string{`same 32-bit hash as tenant "t10251"`}},
		{"invalid tenants", Config{Tenants: []Tenant{
			{Name: "a", UIDs: []uint32{1}, Tokens: []Token{
				{Secret: "short", Name: "x y"}, {Secret: secret, Role: "king"},
			}},
			{Name: "a", UIDs: []uint32{1}, Tokens: []Token{{Secret: secret}}},
			{Name: "x y"},
		}}, []string{
			"tenants[0].tokens[0]:", "tenants[0].tokens[0].name:", "tenants[0].tokens[1].role:",
			"tenants[1].name:", "tenants[1].uids:", "tenants[1].tokens[0]:", "tenants[2].name:",
		}},
	} {
		err := c.cfg.Validate()
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", c.name, err)
			continue
		}
		for _, want := range c.want {
			if !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %q is missing in:\n%v", c.name, want, err)
			}
		}
	}
}

func TestAcceptedListeners(t *testing.T) {
	secure := TLS{Cert: "c", Key: "k"}
	token := []Tenant{{Name: "a", Tokens: []Token{{Secret: "a-secret-of-some-length"}}}}
	for name, cfg := range map[string]Config{
		"IPv4 loopback": {Listen: "127.0.0.1:7440"},
		"IPv6 loopback": {Listen: "[::1]:7440"},
		"localhost":     {Listen: "localhost:7440"},
		"tls, tokens":   {Listen: "0.0.0.0:7440", TLS: secure, Tenants: token},
		"mutual tls":    {Listen: "[::]:7440", TLS: TLS{Cert: "c", Key: "k", CA: "ca", ClientAuth: true}},
		"insecure":      {Listen: ":7440", HTTPListen: ":7445", InsecureListeners: []string{"grpc", "http"}},
		"listeners off": {Listen: Off, HTTPListen: Off},
		"dynamic port":  {Listen: "127.0.0.1:0"},
	} {
		if err := cfg.Validate(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestFieldsHideSecretsAndShowOrigins(t *testing.T) {
	cfg := Config{
		RAMBytes: 1 << 30, Tenants: []Tenant{{Name: "a", Tokens: []Token{{Secret: "a-secret-of-some-length"}}}},
		Origins: map[string]string{"ram": "flag", "tls.cert": "file"}, TLS: TLS{Cert: "c.pem", Key: "k.pem"},
	}

	byName := map[string]Field{}
	for _, f := range cfg.Fields() {
		if _, duplicate := byName[f.Name]; duplicate || f.Name == "" {
			t.Errorf("field %q is duplicated or unnamed", f.Name)
		}
		if strings.Contains(f.Value, "secret") {
			t.Errorf("%s shows a secret: %q", f.Name, f.Value)
		}
		byName[f.Name] = f
	}

	for name, want := range map[string]Field{
		"ram":         {"ram", "1GiB", "flag"},
		"tls.cert":    {"tls.cert", "c.pem", "file"},
		"flush-after": {"flush-after", "10s", "default"},
		"tenants":     {"tenants", "a (0 uids, 1 tokens)", "default"},
		"numa-node":   {"numa-node", "", "default"},
	} {
		if byName[name] != want {
			t.Errorf("%s: got %+v, want %+v", name, byName[name], want)
		}
	}
}

// Limits must be high enough to reserve at least one permit per tenant.
func TestLimitsCoverAllTenants(t *testing.T) {
	cfg := Config{MaxAttachments: 20}
	for i := range 9 {
		cfg.Tenants = append(cfg.Tenants, Tenant{Name: fmt.Sprint("t", i)})
	}

	if err := cfg.Validate(); err != nil {
		t.Errorf("two permits per tenant: %v", err)
	}

	cfg.Tenants = append(cfg.Tenants, Tenant{Name: "last"})
	if err := cfg.Validate(); !errors.Is(err, paging.ErrInvalid) ||
		!strings.Contains(err.Error(), "max-attachments: 20 is too low for 10 tenants: want at least 22") {
		t.Errorf("one tenant too many: got %v, want an error about max-attachments", err)
	}
}
