package cli

import "testing"

// A context's token must not be sent to an endpoint that was chosen elsewhere, nor the reverse.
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
		target               Target
		envAddress, envToken string
		address, token       string
	}{
		{address: "prod:1", token: "saved"},
		{target: Target{flags: connection{Addresses: []string{"flag:1"}}}, address: "flag:1"},
		{envAddress: "env:1", address: "env:1"},
		{target: Target{context: "prod"}, envAddress: "env:1", envToken: "env", address: "prod:1", token: "saved"},
	} {
		t.Setenv("KVTIER_ADDRESS", test.envAddress)
		t.Setenv("KVTIER_TOKEN", test.envToken)
		got, err := test.target.resolve()
		if err != nil || len(got.Addresses) != 1 || got.Addresses[0] != test.address || got.Token != test.token {
			t.Errorf("case %+v: resolved to %+v, %v; want the case's address and token", test, got, err)
		}
	}
}
