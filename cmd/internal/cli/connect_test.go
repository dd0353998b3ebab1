package cli

import "testing"

// The token of a saved connection (a context) is not sent to an address from a flag or the
// environment, and a token from the environment is not sent to the address of --context.
func TestCredentialsStayWithTheirEndpoint(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	err := updateContexts(func(f *contextFile) error {
		f.Current = "prod"
		f.Contexts["prod"] = connection{Addresses: []string{"prod:1"}, Token: "saved"}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	for _, test := range []struct {
		target                 Target
		envAddress, envToken   string
		wantAddress, wantToken string
	}{
		{wantAddress: "prod:1", wantToken: "saved"},
		{target: Target{flags: connection{Addresses: []string{"flag:1"}}}, wantAddress: "flag:1"},
		{envAddress: "env:1", wantAddress: "env:1"},
		{
			target: Target{context: "prod"}, envAddress: "env:1", envToken: "env",
			wantAddress: "prod:1", wantToken: "saved",
		},
	} {
		t.Setenv("KVTIER_ADDRESS", test.envAddress)
		t.Setenv("KVTIER_TOKEN", test.envToken)
		got, err := test.target.resolve()
		if err != nil || len(got.Addresses) != 1 || got.Addresses[0] != test.wantAddress ||
			got.Token != test.wantToken {
			t.Errorf("case %+v: resolved to %+v, %v; want the case's address and token", test, got, err)
		}
	}
}

func TestTokenLosesTrailingNewline(t *testing.T) {
	configs, err := connection{Addresses: []string{"127.0.0.1:1"}, Token: "secret\n"}.configs()
	if err != nil || configs[0].Token != "secret" {
		t.Errorf("got %+v, %v; want the token without its newline", configs, err)
	}
}
