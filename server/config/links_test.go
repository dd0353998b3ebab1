package config

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/kvtier/kvtier/paging"
)

func TestSelectLinks(t *testing.T) {
	local := []interfaceAddress{
		{"eth0", netip.MustParseAddr("192.0.2.1")},
		{"net1", netip.MustParseAddr("10.1.1.7")},
		{"net1", netip.MustParseAddr("fd00::7")},
		{"net2", netip.MustParseAddr("10.1.2.7")},
	}

	for items, want := range map[string]string{
		"net1 net2":           "[10.1.1.7 10.1.2.7]",
		"10.1.0.0/16 net2":    "[10.1.1.7 10.1.2.7]",
		"fd00::7 192.0.2.1":   "[fd00::7 192.0.2.1]",
		"127.0.0.2 127.0.0.3": "[127.0.0.2 127.0.0.3]",
	} {
		if got, err := selectLinks(strings.Fields(items), local); err != nil || fmt.Sprint(got) != want {
			t.Errorf("%s: got %v, %v, want %s", items, got, err, want)
		}
	}

	for _, item := range []string{"net3", "10.2.0.0/16", "10.1.1.8", "10.1.1.7:7441"} {
		if _, err := selectLinks([]string{"net1", item}, local); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", item, err)
		}
	}
}

func TestSpillBandwidthFollowsTheLinks(t *testing.T) {
	for _, test := range []struct{ megabits, origin, want string }{
		{"200000\n", "", "2980MiB"},
		{"200000\n", originFile, "1GiB"},
		{"10000\n", "", "1GiB"},
		{"-1\n", "", "1GiB"},
	} {
		c := ProcessDefaults()
		c.PeerLinks, c.Origins["spill-bandwidth"] = []string{"lo"}, test.origin
		c.deriveSpillBandwidth(fstest.MapFS{"sys/class/net/lo/speed": {Data: []byte(test.megabits)}})
		if got := c.SpillBandwidth.String(); got != test.want {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}
