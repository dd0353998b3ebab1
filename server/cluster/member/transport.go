package member

import (
	"cmp"
	"net"
	"sync"

	"github.com/hashicorp/memberlist"

	"github.com/kvtier/kvtier/server/auth/conngate"
)

// streamLimits bounds incoming gossip streams. memberlist would accept any number of them and buffer
// 20 MB of each before it checks their key. A 64-node cluster exchanges about 16 KiB.
var streamLimits = conngate.Limits{Conns: 16, Timeout: streamTimeout, HandshakeBytes: 192 << 10}

// maxBindAttempts limits the retries for port 0, where the TCP port that the kernel picks may
// already be in use for UDP.
const maxBindAttempts = 10

// gatedTransport is memberlist's network transport with streamLimits applied.
type gatedTransport struct {
	*memberlist.NetTransport
	streams chan net.Conn
	stop    chan struct{}
	running sync.WaitGroup
}

// listen binds the gossip port, and stores it in those of conf's ports that were 0.
func listen(conf *memberlist.Config) (_ *gatedTransport, err error) {
	t := &gatedTransport{streams: make(chan net.Conn), stop: make(chan struct{})}
	for range maxBindAttempts {
		t.NetTransport, err = memberlist.NewNetTransport(&memberlist.NetTransportConfig{
			BindAddrs: []string{conf.BindAddr}, BindPort: conf.BindPort, Logger: conf.Logger,
		})
		if err == nil || conf.BindPort != 0 {
			break
		}
	}
	if err != nil {
		return nil, err
	}

	if conf.BindPort == 0 {
		conf.BindPort = t.GetAutoBindPort()
		conf.AdvertisePort = cmp.Or(conf.AdvertisePort, conf.BindPort)
	}
	t.running.Go(t.admitLoop)
	return t, nil
}

// admitLoop applies streamLimits to each incoming stream and passes it on to memberlist.
func (t *gatedTransport) admitLoop() {
	gate := conngate.NewGate(streamLimits)
	for {
		select {
		case <-t.stop:
			return
		case raw := <-t.NetTransport.StreamCh():
			conn := gate.Admit(raw)
			select {
			case t.streams <- conn:
			case <-t.stop:
				_ = conn.Close()
			}
		}
	}
}

// StreamCh implements memberlist.Transport.
func (t *gatedTransport) StreamCh() <-chan net.Conn { return t.streams }

// Shutdown implements memberlist.Transport.
func (t *gatedTransport) Shutdown() error {
	err := t.NetTransport.Shutdown()
	close(t.stop)
	t.running.Wait()
	return err
}
