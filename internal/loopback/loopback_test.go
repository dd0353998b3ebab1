package loopback

import (
	"errors"
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

func TestReservedPortSurvivesServerRestarts(t *testing.T) {
	port, err := Reserve()
	if err != nil {
		t.Fatal(err)
	}
	defer port.Close()

	for range 2 {
		l, err := net.Listen("tcp", port.Address.String())
		if err != nil {
			t.Fatal(err)
		}
		l.Close()
	}

	// The kernel assigns only ports that a socket without SO_REUSEADDR could bind.
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)

	err = unix.Bind(fd, &unix.SockaddrInet4{Addr: port.Address.Addr().As4(), Port: int(port.Address.Port())})
	if !errors.Is(err, unix.EADDRINUSE) {
		t.Errorf("binding the reserved port: got %v, want EADDRINUSE", err)
	}
}
