package config

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/server/datadir"
)

// writeConfig writes a temporary configuration file and returns its path.
func writeConfig(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "kvtier.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// parsedFlags returns the node's flags after parsing args.
func parsedFlags(t *testing.T, args ...string) *pflag.FlagSet {
	t.Helper()
	flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	BindFlags(flags)
	if err := flags.Parse(args); err != nil {
		t.Fatal(err)
	}
	return flags
}

// Flags override the environment, which overrides the file, which overrides the defaults.
func TestPrecedence(t *testing.T) {
	l := Loader{
		File:  writeConfig(t, "ram: 2GiB\nnvme: 3GiB\nflush-after: 1s\nsocket: /from/file.sock\n"),
		Env:   []string{"KVTIER_NVME=4GiB", "KVTIER_FLUSH_AFTER=2s", "HOME=/x"},
		Flags: parsedFlags(t, "--flush-after", "3s"),
	}

	c, err := l.Load()
	if err != nil {
		t.Fatal(err)
	}
	if c.RAMBytes != 2<<30 || c.NVMeBytes != 4<<30 || c.FlushAfter != 3*time.Second || c.LogLevel != "info" {
		t.Errorf("ram %v nvme %v flush-after %v log-level %v, want 2GiB 4GiB 3s info",
			c.RAMBytes, c.NVMeBytes, c.FlushAfter, c.LogLevel)
	}

	for name, want := range map[string]string{
		"ram": originFile, "nvme": originEnv, "flush-after": originFlag, "log-level": "",
	} {
		if c.Origins[name] != want {
			t.Errorf("origin of %s: %s, want %s", name, c.Origins[name], want)
		}
	}

	if got := c.WithDefaults().FDSocket; got != "/from/kvtier-fd.sock" {
		t.Errorf("fd socket %s is not next to the gRPC socket", got)
	}
}

// The fallback socket directory is used only if no other user can write to it.
func TestSocketInASharedDirectory(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	dir := userDirIn(os.TempDir())
	socket := filepath.Join(dir, "kvtier.sock")
	other := t.TempDir()
	for _, c := range []struct {
		what    string
		setup   func() error
		refused bool
	}{
		{"missing directory", func() error { return nil }, false},
		{"private directory", func() error { return os.Mkdir(dir, 0o700) }, false},
		{"world-writable directory", func() error { return os.Chmod(dir, 0o777) }, true},
		{"symlink", func() error { return errors.Join(os.Remove(dir), os.Symlink(other, dir)) }, true},
	} {
		if err := c.setup(); err != nil {
			t.Fatal(err)
		}
		if err := CheckSocketDir(socket); (err != nil) != c.refused {
			t.Errorf("%s: got %v, want refused=%v", c.what, err, c.refused)
		}
	}

	if err := CheckSocketDir("/tmp/other/kvtier.sock"); err != nil {
		t.Errorf("explicit socket path: %v", err)
	}
}

// Every setting can be given in the file, the environment and a flag.
func TestEverySetting(t *testing.T) {
	d := ProcessDefaults()
	for _, s := range d.Settings() {
		value := s.DefValue
		for source, l := range map[string]Loader{
			originFile: {File: writeConfig(t, yamlPair(s.Name, value))},
			originEnv:  {Env: []string{s.EnvName() + "=" + value}},
			originFlag: {Flags: parsedFlags(t, "--"+s.FlagName()+"="+value)},
		} {
			c := new(ProcessDefaults())
			all := c.Settings()
			errs := append(append(l.readFile(c, all), l.readEnv(c, all)...), l.readFlags(c, all)...)
			if len(errs) > 0 || c.Origins[s.Name] != source {
				t.Errorf("%s from %s: origin %q, errors %v", s.Name, source, c.Origins[s.Name], errs)
			}
		}
	}
}

// yamlPair returns the YAML that sets one setting, nested if its name has a dot.
func yamlPair(name, value string) string {
	outer, inner, nested := strings.Cut(name, ".")
	if nested {
		return outer + ":\n  " + inner + ": \"" + value + "\"\n"
	}
	return name + ": \"" + value + "\"\n"
}

func TestEveryFieldIsASetting(t *testing.T) {
	c := ProcessDefaults()
	known := append(settingNames(c.Settings()), tenantsKey, "tls", "-")
	for prefix, typ := range map[string]reflect.Type{"": reflect.TypeFor[Config](), "tls.": reflect.TypeFor[TLS]()} {
		for f := range typ.Fields() {
			if !slices.Contains(known, prefix+f.Tag.Get("yaml")) {
				t.Errorf("field %s has no setting", f.Name)
			}
		}
	}
}

func TestConfigErrors(t *testing.T) {
	for _, c := range []struct {
		name, yaml string
		env, args  []string
		want       []string // substrings of the error
	}{
		{name: "typo in the file", yaml: "ram: 1GiB\nnmve: 1GiB\n",
			want: []string{":2: unknown setting nmve: did you mean nvme?"}},
		{name: "underscore", yaml: "flush_after: 1s\n", want: []string{"did you mean flush-after?"}},
		{name: "typo in the environment", env: []string{"KVTIER_SOKET=/x"},
			want: []string{"unknown setting KVTIER_SOKET: did you mean KVTIER_SOCKET?"}},
		{name: "no similar setting", yaml: "completely-else: 1\n",
			want: []string{"unknown setting completely-else: see kvtier serve --help"}},
		{name: "removed setting in the file", yaml: "salt-grant-share: 0.5\n",
			want: []string{"unknown setting salt-grant-share"}},
		{name: "removed setting in the environment", env: []string{"KVTIER_SALT_GRANT_SHARE=0.5"},
			want: []string{"unknown setting KVTIER_SALT_GRANT_SHARE"}},
		{name: "too many connections", yaml: "peer-connections: 33\n", want: []string{"33: want 0 to 32"}},
		{name: "duplicate key", yaml: "ram: 1GiB\nram: 2GiB\n", want: []string{"ram"}},
		{name: "invalid size", args: []string{"--ram", "lots"}, want: []string{`ram: size "lots"`}},
		{name: "invalid duration", env: []string{"KVTIER_FLUSH_AFTER=5"},
			want: []string{"flush-after", "is not a duration"}},
		{name: "removed key", yaml: "prefill-rate: 1000\n", want: []string{"prefill-rate"}},
		{name: "removed variable", env: []string{"KVTIER_PREFILL_RATE=1000"}, want: []string{"KVTIER_PREFILL_RATE"}},
		{name: "list for a scalar", yaml: "ram: [1GiB]\n", want: []string{"ram: want one value"}},
		{name: "not a mapping", yaml: "- ram\n", want: []string{"want a mapping of"}},
		{name: "two documents", yaml: "ram: 1GiB\n---\nram: 2GiB\n", want: []string{"more than one document"}},
		{name: "unknown tenant key", yaml: "tenants:\n- name: a\n  uid: 3\n", want: []string{"tenants", "uid"}},
		{
			name: "several errors",
			yaml: "ram: 1KiB\nlog-level: loud\nmax-attachments: -1\nlisten: 0.0.0.0:7440\ntls:\n  cert: /x\n",
			want: []string{"ram: 1KiB", "log-level", "max-attachments", "listen: 0.0.0.0:7440", "tls: cert and key"},
		},
		{name: "typo in a nested key", yaml: "tls:\n  crt: /x\n",
			want: []string{":2: unknown setting tls.crt: did you mean tls.cert?"}},
		{name: "invalid tenant quota",
			yaml: "tenants:\n- name: a\n  uids: [1]\n- name: b\n  uids: [1]\n  ram: 1 parsec\n",
			want: []string{"parsec"}},
		{name: "uids with an admin socket", yaml: "admin-socket: /a\ntenants:\n- name: a\n  uids: [1]\n",
			want: []string{"tenants[0].uids", "admin-socket"}},
		{name: "no-tenants with tenants", yaml: "no-tenants: true\ntenants:\n- name: a\n", want: []string{"no-tenants"}},
		{name: "two secrets", yaml: "tenants:\n- name: a\n  tokens: [{secret-file: f, secret: s}]\n",
			want: []string{"either secret or secret-file"}},
		{name: "unknown listener", args: []string{"--insecure-listener", "all"},
			want: []string{"insecure-listener", "gossip"}},
		{name: "opt-out for the wrong listener", args: []string{"--listen", ":7440", "--insecure-listener", "http"},
			want: []string{"insecure-listener: grpc"}},
		{name: "exposed metrics", args: []string{"--http-listen", "0.0.0.0:7445"}, want: []string{"http-listen"}},
		{name: "newline in the name", args: []string{"--name", "a\nb"}, want: []string{"name: "}},
		{name: "a cluster without a data directory", args: []string{"--bootstrap", "--nvme", "0", "--dir="},
			want: []string{"dir: required for a cluster member"}},
		{name: "long socket", args: []string{"--socket", "/" + strings.Repeat("x", 120)},
			want: []string{"socket: the path has 121 bytes"}},
		{name: "several data directories", args: []string{"--dir", "/a,/b"}, want: []string{"use nvme-dir"}},
		{name: "nvme-dir with zero size", args: []string{"--nvme-dir", "/a", "--nvme", "0"},
			want: []string{"nvme-dir is set"}},
		{name: "empty disk path", args: []string{"--nvme-dir", "/a", "--nvme-dir="},
			want: []string{"nvme-dir", "invalid item"}},
		{name: "read depth too high", args: []string{"--nvme-read-depth", "999"},
			want: []string{"nvme-read-depth: 999"}},
		{name: "unknown policy", args: []string{"--policy", "clock"}, want: []string{`policy: "clock": want one of`}},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := Loader{Env: c.env, Flags: parsedFlags(t, c.args...)}
			if c.yaml != "" {
				l.File = writeConfig(t, c.yaml)
			}

			_, err := l.Load()
			if err == nil {
				t.Fatal("Load succeeded, want an error")
			}

			for _, want := range c.want {
				if !strings.Contains(err.Error(), want) {
					t.Errorf("error lacks %q:\n%v", want, err)
				}
			}
		})
	}
}

// Variables that belong to clients, tests or Kubernetes are not reported as unknown settings.
func TestForeignEnvironmentIsIgnored(t *testing.T) {
	_, err := Loader{Env: []string{
		"KVTIER_PORT=tcp://10.0.0.1:7440", "KVTIER_SERVICE_HOST=10.0.0.1", "KVTIER_SERVICE_PORT_GRPC=7440",
		"KVTIER_PORT_7440_TCP_ADDR=10.0.0.1", "KVTIER_FAILPOINTS=skip-disk-checksum", "KVTIER_TOKEN=x",
		"KVTIER_TRACES=/traces",
	}}.Load()
	if err != nil {
		t.Error(err)
	}
}

// FuzzConfig checks that no configuration file makes parsing or validation panic.
func FuzzConfig(f *testing.F) {
	f.Add("ram: 1GiB\ntenants:\n- name: a\n  uids: [1]\n")
	f.Add("ram: {a: 1}\n? [x]\n: y\n")
	f.Add("&a ram: *a\n")
	f.Fuzz(func(t *testing.T, text string) {
		c := new(ProcessDefaults())
		errs := readYAML(c, c.Settings(), "f.yaml", []byte(text))
		if len(errs) == 0 {
			c.validateLoaded()
		}
	})
}

func TestNearest(t *testing.T) {
	for word, want := range map[string]string{
		"ramm": "ram", "nmve": "nvme", "flush_after": "flush-after", "xyz": "", "soket": "socket",
	} {
		if got := Nearest(word, []string{"ram", "nvme", "flush-after", "socket"}); got != want {
			t.Errorf("Nearest(%q) = %q, want %q", word, got, want)
		}
	}
}

// A list can come from any source, and replaces the list of a source with lower precedence.
func TestListSettings(t *testing.T) {
	other := writeConfig(t, "numa-node: [5, 6, 7]\n")
	for name, l := range map[string]Loader{
		"YAML list":     {File: writeConfig(t, "numa-node:\n- 0\n- 2\n")},
		"environment":   {File: other, Env: []string{"KVTIER_NUMA_NODE=0, 2"}},
		"repeated flag": {File: other, Flags: parsedFlags(t, "--numa-node", "0", "--numa-node=2")},
	} {
		c, err := l.Load()
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if !slices.Equal(c.NUMANodes, []int{0, 2}) {
			t.Errorf("%s: got %v, want [0 2]", name, c.NUMANodes)
		}
	}
}

func TestOnlyMembersKeepDataDirectoryWithoutDisks(t *testing.T) {
	for name, test := range map[string]struct {
		args     []string
		record   string // the contents of the cluster file, if any
		keepsDir bool
	}{
		"standalone":       {},
		"founder":          {args: []string{"--bootstrap"}, keepsDir: true},
		"new member":       {args: []string{"--join", "127.0.0.1:7441"}, keepsDir: true},
		"restarted member": {record: `{"format": 1, "cluster": "c"}`, keepsDir: true},
		"damaged member":   {record: `{"form`, keepsDir: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			if test.record != "" {
				path := filepath.Join(dir, datadir.ClusterFile)
				if err := os.WriteFile(path, []byte(test.record), 0o600); err != nil {
					t.Fatal(err)
				}
			}

			loaded, err := Loader{Flags: parsedFlags(t, append(test.args, "--nvme", "0", "--dir", dir)...)}.Load()
			if err != nil {
				t.Fatal(err)
			}
			c, restart := loaded.Reload(*loaded)
			if len(c.DiskPaths()) > 0 || len(restart) > 0 {
				t.Errorf("got disks %q and changed settings %q, want none", c.DiskPaths(), restart)
			}
			if (c.Dir == dir) != test.keepsDir || (filepath.Dir(c.TenantsMarker()) == dir) != test.keepsDir {
				t.Errorf("got directory %q and marker %q; want both kept: %v", c.Dir, c.TenantsMarker(), test.keepsDir)
			}
		})
	}
}
