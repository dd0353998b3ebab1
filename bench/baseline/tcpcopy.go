package baseline

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"syscall"
	"time"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// congestionControl matches kvtier's peer sockets, to keep the baselines comparable.
const congestionControl = "cubic"

// setCongestionControl is the Control function of the baseline's listeners and dialers.
func setCongestionControl(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION, congestionControl) // best effort
	})
}

// TCPCopyConfig describes a TCPCopy.
type TCPCopyConfig struct {
	Content     workload.Content
	PageBytes   int64
	Bytes       int64 // a multiple of PageBytes
	Connections int   // each has its own sender, receiver and share of the pages
	TLS         bool
}

// TCPCopy is the baseline for page transfers: a loopback copy within one process. A sender writes
// four pages per call. Without TLS, the receiver checksums each 64 KiB chunk as it arrives. With TLS
// it only reads, because the cipher already authenticates the data. It is not safe for concurrent use.
type TCPCopy struct {
	cfg      TCPCopyConfig
	src, dst []byte
	streams  []*copyStream
}

// copyStream is one connection and the part of the data that it copies.
type copyStream struct {
	sender, receiver net.Conn
	src, dst         []byte
	sums             []uint64 // checksum of each chunk of src
}

// mapAnonymous returns prefaulted memory outside the Go heap.
func mapAnonymous(bytes int64) ([]byte, error) {
	return unix.Mmap(-1, 0, int(bytes), unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
}

// NewTCPCopy prepares a copy. The caller must close it.
func NewTCPCopy(ctx context.Context, cfg TCPCopyConfig) (_ *TCPCopy, err error) {
	t := &TCPCopy{cfg: cfg}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.Close())
		}
	}()

	if t.src, err = mapAnonymous(cfg.Bytes); err != nil {
		return nil, err
	}
	if t.dst, err = mapAnonymous(cfg.Bytes); err != nil {
		return nil, err
	}

	pages := cfg.Bytes / cfg.PageBytes
	for i := range pages {
		cfg.Content.Fill(t.src[i*cfg.PageBytes:][:cfg.PageBytes], paging.PageID{Part: int(i)})
	}

	// Give each connection a contiguous share of whole pages. The expected checksums are computed
	// here, so that this work is not part of a timed copy.
	offset := func(stream int) int64 { return pages * int64(stream) / int64(cfg.Connections) * cfg.PageBytes }
	for i := range cfg.Connections {
		s := &copyStream{src: t.src[offset(i):offset(i+1)], dst: t.dst[offset(i):offset(i+1)]}
		for chunk := range slices.Chunk(s.src, paging.ChunkBytes) {
			s.sums = append(s.sums, xxh3.Hash(chunk))
		}

		t.streams = append(t.streams, s)
		if err := s.connect(ctx, cfg.TLS); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// connect opens both ends of the stream. The TLS handshake happens in the first copy.
func (s *copyStream) connect(ctx context.Context, useTLS bool) error {
	listenConfig := net.ListenConfig{Control: setCongestionControl}
	listener, err := listenConfig.Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer listener.Close() //nolint:errcheck // the accepted connection outlives it

	// The kernel completes the connection before Accept is called, so one goroutine can open both
	// ends.
	dialer := net.Dialer{Control: setCongestionControl}
	if s.receiver, err = dialer.DialContext(ctx, "tcp", listener.Addr().String()); err != nil {
		return err
	}
	if s.sender, err = listener.Accept(); err != nil || !useTLS {
		return err
	}

	// The client does not verify the certificate, so a throwaway self-signed one is enough.
	_, pair, err := auth.NewAuthority("baseline", time.Now(), time.Hour)
	if err != nil {
		return err
	}
	cert, err := tls.X509KeyPair(pair.Cert, pair.Key)
	if err != nil {
		return err
	}

	s.sender = tls.Server(s.sender, &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{cert}})
	s.receiver = tls.Client(s.receiver, &tls.Config{InsecureSkipVerify: true}) // both ends are in this process
	return nil
}

// Run copies the data once. After an error, the copy can only be closed.
func (t *TCPCopy) Run() error {
	// Each stream needs two concurrent tasks: even indexes send and odd indexes receive.
	return harness.Parallel(2*len(t.streams), 2*len(t.streams), func(_, i int) (err error) {
		s := t.streams[i/2]
		if i%2 == 0 {
			err = s.send(int(t.cfg.PageBytes))
		} else {
			err = s.receive(!t.cfg.TLS)
		}
		if err != nil {
			s.close() // unblocks the other end
		}
		return err
	})
}

// send writes the stream's share of the data, four pages per call.
func (s *copyStream) send(pageBytes int) error {
	for pages := range slices.Chunk(s.src, 4*pageBytes) {
		if _, err := s.sender.Write(pages); err != nil {
			return fmt.Errorf("baseline copy: %w", err)
		}
	}
	return nil
}

// receive reads the stream's share of the data. If verify is set, it checks each chunk's checksum.
func (s *copyStream) receive(verify bool) error {
	sums := s.sums
	for chunk := range slices.Chunk(s.dst, paging.ChunkBytes) {
		if _, err := io.ReadFull(s.receiver, chunk); err != nil {
			return fmt.Errorf("baseline copy: %w", err)
		}
		if verify && xxh3.Hash(chunk) != sums[0] {
			return fmt.Errorf("baseline copy: %w", paging.ErrCorrupt)
		}
		sums = sums[1:]
	}
	return nil
}

func (s *copyStream) close() {
	for _, conn := range []net.Conn{s.receiver, s.sender} {
		if conn != nil {
			_ = conn.Close() // nothing is left to deliver
		}
	}
}

// Close closes the connections and unmaps the buffers.
func (t *TCPCopy) Close() error {
	for _, s := range t.streams {
		s.close()
	}

	var errs []error
	for _, m := range [][]byte{t.src, t.dst} {
		if m != nil {
			errs = append(errs, unix.Munmap(m))
		}
	}
	return errors.Join(errs...)
}
