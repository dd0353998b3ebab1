package server_test

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// dialAs connects as another user. The kernel records the effective UID of the connecting thread.
func dialAs(network string, uid int) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()

		// The raw system call changes the effective UID of this thread only.
		const unchanged = ^uintptr(0)
		_, _, errno := syscall.RawSyscall(syscall.SYS_SETRESUID, unchanged, uintptr(uid), unchanged)
		if errno != 0 {
			return nil, errno
		}
		defer func() {
			if _, _, errno := syscall.RawSyscall(syscall.SYS_SETRESUID, unchanged, 0, unchanged); errno != 0 {
				panic(errno) // the thread must not be reused with the wrong UID
			}
		}()
		return (&net.Dialer{}).DialContext(ctx, network, address)
	}
}

// On the Unix socket, the caller's UID determines its tenant.
func TestTenantByUser(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("switching users requires root")
	}

	cfg := servertest.Config(t)
	cfg.Tenants = []config.Tenant{{Name: "a", UIDs: []uint32{61001}}, {Name: "b", UIDs: []uint32{61002}}}
	startNode(t, cfg)

	// Let other users reach the socket.
	if err := os.Chmod(cfg.Socket, 0o666); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(filepath.Dir(cfg.Socket), 0o755); err != nil {
		t.Fatal(err)
	}

	// tenantOf connects as uid. It returns the tenant that the node assigns, the error of Attach
	// and the error of GetStatus.
	tenantOf := func(uid int) (string, error, error) {
		conn, err := grpc.NewClient("passthrough:///"+cfg.Socket,
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dialAs("unix", uid)))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		_, adminErr := kvtierv1.NewAdminServiceClient(conn).GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
		s, err := kvtierv1.NewPagesServiceClient(conn).Attach(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		hello := &kvtierv1.Hello{ProtocolVersion: wire.ProtocolVersion, StagingBytes: 4096}

		// Send returns io.EOF if the node has already refused the stream. Recv then returns the
		// reason.
		err = s.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}})
		if err != nil && !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		m, err := s.Recv()
		return m.GetWelcome().GetTenant(), kvstatus.Err(err), kvstatus.Err(adminErr)
	}

	for uid, want := range map[int]string{61001: "a", 61002: "b", 61003: "", 0: ""} {
		tenant, err, adminErr := tenantOf(uid)
		if tenant != want || (want == "") != errors.Is(err, paging.ErrDenied) {
			t.Errorf("Attach as uid %d: got tenant %q, %v; want %q, or ErrDenied if that is empty",
				uid, tenant, err, want)
		}
		if (uid == 0) != (adminErr == nil) {
			t.Errorf("GetStatus as uid %d: got %v, want success only for root", uid, adminErr)
		}
	}
}
