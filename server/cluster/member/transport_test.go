package member

import (
	"cmp"
	"io"
	"log"
	"testing"

	"github.com/hashicorp/memberlist"
)

// When the kernel picks the gossip port, the node advertises that port, unless another one was
// configured.
func TestListenOnPortZero(t *testing.T) {
	for _, configured := range []int{0, 7946} {
		conf := memberlist.DefaultLocalConfig()
		conf.BindAddr, conf.BindPort, conf.AdvertisePort = "127.0.0.1", 0, configured
		conf.Logger = log.New(io.Discard, "", 0)
		transport, err := listen(conf)
		if err != nil {
			t.Fatal(err)
		}

		if want := cmp.Or(configured, conf.BindPort); want == 0 || conf.AdvertisePort != want {
			t.Errorf("configured port %d, bound port %d: advertises %d", configured, conf.BindPort, conf.AdvertisePort)
		}
		if err := transport.Shutdown(); err != nil {
			t.Error(err)
		}
	}
}
