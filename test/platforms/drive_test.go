//go:build platforms

package platforms

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

const (
	driveBytes  = 512 << 20 // XFS needs at least 300 MB
	blockBytes  = 4096      // as the guest sees them
	sectorBytes = 512       // qemu itself reads smaller units
)

// mkfs holds the command that creates each file system. The options keep it mountable by Linux 5.10.
var mkfs = map[string][]string{
	"ext4": {"mkfs.ext4", "-q", "-b", "4096", "-O", "^orphan_file", "-E", "lazy_itable_init=0"},
	"xfs":  {"mkfs.xfs", "-q", "-s", "size=4096", "-i", "nrext64=0"},
}

// drive is a disk with a volatile write cache, which qemu reaches over NBD. An image file would not
// do for a power cut, because the host keeps every write that qemu has made, flushed or not.
type drive struct {
	image    *os.File // the flushed contents
	listener net.Listener
}

// newDrive creates a drive that holds an empty file system.
func newDrive(t *testing.T, fileSystem string) *drive {
	dir := t.TempDir()
	image, err := os.Create(filepath.Join(dir, "image"))
	check(t, err)
	t.Cleanup(func() { image.Close() })
	check(t, image.Truncate(driveBytes))
	run(t, exec.Command(mkfs[fileSystem][0], append(mkfs[fileSystem][1:], image.Name())...))

	listener, err := net.Listen("unix", filepath.Join(dir, "nbd"))
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	return &drive{image: image, listener: listener}
}

// Constants of the NBD protocol, with its old-style handshake.
const (
	nbdMagic          = 0x4e42444d41474943
	nbdHandshakeMagic = 0x00420281861253
	nbdReplyMagic     = 0x67446698
	nbdSupportsFlush  = 1<<0 | 1<<2

	nbdRead, nbdWrite, nbdDisconnect, nbdFlush = 0, 1, 2, 3
)

type nbdHandshake struct {
	Magic, HandshakeMagic, Bytes uint64
	Flags                        uint32
	_                            [124]byte
}

type nbdRequest struct {
	Magic          uint32
	Flags, Command uint16
	Handle, Offset uint64
	Bytes          uint32
}

// serve serves one boot of a guest. When qemu exits, it discards the sectors that were written but
// not flushed, and returns their number. It calls powerFailed after each write, and answers no
// further request if that returns true.
func (d *drive) serve(powerFailed func() bool) (discarded int, err error) {
	conn, err := d.listener.Accept()
	if err != nil {
		return 0, err
	}
	defer conn.Close()

	hello := nbdHandshake{
		Magic:          nbdMagic,
		HandshakeMagic: nbdHandshakeMagic,
		Bytes:          driveBytes,
		Flags:          nbdSupportsFlush,
	}
	if err := binary.Write(conn, binary.BigEndian, hello); err != nil {
		return 0, err
	}

	// A failure of the connection is the power cut, and not an error.
	cache := map[int64][]byte{} // by byte offset
	in := bufio.NewReader(conn)
	for {
		var req nbdRequest
		if binary.Read(in, binary.BigEndian, &req) != nil || req.Command == nbdDisconnect {
			return len(cache), nil
		}
		data := make([]byte, req.Bytes)
		if req.Command == nbdWrite {
			if _, err := io.ReadFull(in, data); err != nil {
				return len(cache), nil
			}
		}

		if err := d.execute(req, data, cache); err != nil {
			return 0, err
		}
		if req.Command == nbdWrite && powerFailed() {
			return len(cache), nil
		}

		reply := binary.BigEndian.AppendUint64(nil, nbdReplyMagic<<32) // the low half is the error code
		reply = binary.BigEndian.AppendUint64(reply, req.Handle)
		if req.Command == nbdRead {
			reply = append(reply, data...)
		}
		if _, err := conn.Write(reply); err != nil {
			return len(cache), nil
		}
	}
}

// execute performs one request. data is the source of a write, or the destination of a read.
func (d *drive) execute(req nbdRequest, data []byte, cache map[int64][]byte) (err error) {
	offset := int64(req.Offset)
	switch {
	case req.Command == nbdFlush:
		for at, block := range cache {
			_, writeErr := d.image.WriteAt(block, at)
			err = errors.Join(err, writeErr)
		}
		clear(cache)
	case offset%sectorBytes != 0 || len(data)%sectorBytes != 0:
		err = fmt.Errorf("request %+v is not aligned to a sector", req)
	case req.Command == nbdRead:
		_, err = d.image.ReadAt(data, offset)
		for i := 0; i < len(data); i += sectorBytes {
			copy(data[i:], cache[offset+int64(i)])
		}
	case req.Command == nbdWrite:
		for i := 0; i < len(data); i += sectorBytes {
			cache[offset+int64(i)] = data[i : i+sectorBytes]
		}
	default:
		err = fmt.Errorf("request %+v is not supported", req)
	}
	return err
}
