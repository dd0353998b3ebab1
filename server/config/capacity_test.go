package config

import (
	"testing"

	"github.com/kvtier/kvtier/internal/units"
)

func TestCapacityOf(t *testing.T) {
	twoDisks := Config{Dir: "/d", RAMBytes: 10, NVMeBytes: 100, NVMeDirs: []string{"/a", "/b"}}
	twoDisks.Tenants = []Tenant{{Name: "quota", RAMBytes: 1, NVMeBytes: 20}, {Name: "ram-only", RAMOnly: true}}
	noDisks := Config{RAMBytes: 10, Tenants: twoDisks.Tenants}
	withStore := func(upload string) Config {
		c := twoDisks
		c.ObjectStore, c.ObjectStoreBytes, c.ObjectStoreUpload = "file:///store", 1000, upload
		return c
	}

	for i, test := range []struct {
		config Config
		tenant string
		want   units.Size
	}{
		{twoDisks, "other", 210},
		{twoDisks, "quota", 21},
		{noDisks, "quota", 1},
		{withStore("reused"), "other", 210},
		{withStore("written"), "other", 1210},
		{withStore("written"), "ram-only", 10},
	} {
		if got := test.config.CapacityOf(test.tenant); got != test.want {
			t.Errorf("case %d: got %d, want %d", i, got, test.want)
		}
	}
}
