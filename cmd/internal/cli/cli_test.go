package cli

import (
	"strings"
	"testing"
)

// The TLS server name defaults to the host part of the address.
func TestServerNameComesFromTheAddress(t *testing.T) {
	for address, want := range map[string]string{
		"node1:7440":         "node1",
		"[2001:db8::1]:7440": "2001:db8::1",
		"127.0.0.1:7440":     "127.0.0.1",
	} {
		cfg, err := connection{TLS: true}.tlsConfig(address)
		if err != nil {
			t.Fatal(err)
		}
		if cfg.ServerName != want {
			t.Errorf("%s: got server name %q, want %q", address, cfg.ServerName, want)
		}
	}

	if _, err := (connection{TLS: true}).tlsConfig("node1"); err == nil {
		t.Error("an address without a port was accepted")
	}
}

func TestBandwidth(t *testing.T) {
	const invalid = -1
	for text, want := range map[string]Bandwidth{
		"2GiB/s":   2 << 30,
		"2GiB":     2 << 30,
		"0":        0,
		"500 MB/s": 5e8,
		"1GiB/h":   invalid,
		"/s":       invalid,
	} {
		var b Bandwidth
		if err := b.Set(text); (err != nil) != (want == invalid) || (err == nil && b != want) {
			t.Errorf("Set(%q): got %d, %v; want %d", text, b, err, want)
		}
	}
}

func TestTableEscapesUnprintableCharacters(t *testing.T) {
	var got strings.Builder
	out := Output{W: &got}
	err := out.Table(nil, [][]string{{"é 模\u202e\x1b[2J\t\n\u2028", "b"}})
	if want := `é 模\u202e\x1b[2J\t\n\u2028  b` + "\n"; err != nil || got.String() != want {
		t.Errorf("got %q, %v; want %q", got.String(), err, want)
	}
}
