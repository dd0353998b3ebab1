package server_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// An unused namespace normally expires after a day. Those of an attached engine do not, up to a
// limit on their number. After the engine detaches, they are kept for at least a day and then
// expire.
func TestIdleEngineKeepsNamespaces(t *testing.T) {
	t.Parallel()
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

		caller := auth.Caller{Tenant: auth.DefaultTenant, Role: auth.RoleEngine, Local: true}
		att, _, err := s.Attachments().Attach(t.Context(), caller, &kvtierv1.Hello{StagingBytes: 4096})
		if err != nil {
			t.Fatal(err)
		}

		// Register one namespace more than the limit.
		var ids []paging.NamespaceID
		for i := range attach.MaxKeptNamespaces + 1 {
			ns := tiertest.Namespace(i)
			ns.Tenant = caller.Tenant
			id, err := s.Hierarchy().RegisterNamespace(ns)
			if err == nil {
				err = att.AddNamespace(t.Context(), id, &ns.Layout)
			}
			if err != nil {
				t.Fatal(err)
			}
			ids = append(ids, id)
		}

		lookup := func(id paging.NamespaceID) error {
			_, err := s.Hierarchy().Lookup(tier.FetchRequest{Namespace: id, Hashes: blockHashes(0, 1)})
			return err
		}

		// After three idle days, only the namespace over the limit has expired.
		time.Sleep(75 * time.Hour)
		s.Sweep()
		req := tier.ReserveRequest{Namespace: ids[0], Hashes: blockHashes(0, 1), Deadline: time.Now().Add(time.Minute)}
		if _, err := att.Reserve(t.Context(), &attach.ReserveRequest{ReserveRequest: req}); err != nil {
			t.Errorf("reserve after three days: %v", err)
		}
		if err := errors.Join(lookup(ids[1]), lookup(ids[attach.MaxKeptNamespaces-1])); err != nil {
			t.Error(err)
		}

		if err := lookup(ids[attach.MaxKeptNamespaces]); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("first namespace over the limit: %v, want %v", err, paging.ErrUnknownNamespace)
		}

		// The other namespaces expire once the engine has been detached for long enough.
		att.Detach()
		time.Sleep(23 * time.Hour)
		s.Sweep()
		if err := lookup(ids[1]); err != nil {
			t.Errorf("lookup 23 hours after detaching: %v", err)
		}

		time.Sleep(25 * time.Hour)
		s.Sweep()
		if err := lookup(ids[1]); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("two days after detaching: %v, want %v", err, paging.ErrUnknownNamespace)
		}
	})
}
