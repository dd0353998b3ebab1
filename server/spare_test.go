package server_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// A spare engine that has had nothing to do for days finds what it registered, up to a
// bound; a day after it has gone that is forgotten.
func TestSpareEngineKeepsItsNamespaces(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := server.Open(t.Context(), servertest.Config(t), server.Options{Drivers: servertest.Drivers()})
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := s.Close(); err != nil {
				t.Error(err)
			}
		}()
		caller := rpc.Caller{Tenant: rpc.DefaultTenant, Role: rpc.RoleEngine, Local: true}
		att, welcome, err := s.Node().Attach(t.Context(), caller, &rpc.Hello{StagingBytes: 4096})
		if err != nil {
			t.Fatal(err)
		}
		var ids []paging.NamespaceID
		for i := range server.MaxKept + 1 {
			r, err := s.Node().RegisterNamespace(t.Context(), caller, &rpc.RegisterRequest{Namespace: *tiertest.Namespace(i), Attachment: &welcome.Attachment})
			if err != nil {
				t.Fatal(err)
			}
			ids = append(ids, r.ID)
		}
		known := func(id paging.NamespaceID) error {
			_, err := s.Node().Lookup(t.Context(), caller, &rpc.LookupRequest{Namespace: id, Names: blockHashes(0, 1)})
			return err
		}
		time.Sleep(75 * time.Hour)
		s.Sweep()
		var res rpc.ReserveResult
		if err := att.Reserve(t.Context(), &rpc.ReserveRequest{Namespace: ids[0], Names: blockHashes(0, 1), TTL: time.Minute}, &res); err != nil {
			t.Errorf("reserve after three days: %v", err)
		}
		if err := errors.Join(known(ids[1]), known(ids[server.MaxKept-1])); err != nil {
			t.Error(err)
		}
		if err := known(ids[server.MaxKept]); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("one beyond the bound: %v, want %v", err, paging.ErrUnknownNamespace)
		}
		att.Detach()
		time.Sleep(23 * time.Hour)
		s.Sweep()
		if err := known(ids[1]); err != nil {
			t.Errorf("a day later: %v", err)
		}
		time.Sleep(25 * time.Hour)
		s.Sweep()
		if err := known(ids[1]); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("of an engine that has gone: %v, want %v", err, paging.ErrUnknownNamespace)
		}
	})
}
