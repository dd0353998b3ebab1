package sessions

import (
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
)

// Who asks for a session is remembered, whichever node owns it and drives its move: of a
// move from a node that another one was asked at, of bringing it, of taking it over from a
// node that is down, and of ending it.
func TestWhoAskedIsRemembered(t *testing.T) {
	inWorld(t, 3, nil, func(t *testing.T, w *world) {
		a, b, c := w.Nodes[0], w.Nodes[1], w.Nodes[2]
		by := func(what string) string {
			t.Helper()
			var who string
			w.Eventually(10*time.Second, what, func() bool {
				a.Cluster.Directory().Read(func(s *directory.State) {
					s.Audit(func(r *directory.AuditRecord) {
						if r.GetWhat() == what {
							who = r.GetWho()
						}
					})
				})
				return who != ""
			})
			return who
		}
		want := func(what, who string) {
			t.Helper()
			w.Eventually(10*time.Second, what+" by "+who, func() bool { return by(what) == who })
		}
		b.mustOpen("s", nil)
		b.grow("s", 1, 0, 20)
		if p, _, err := a.move("s", c, func(r *kvtierv1.MigrateSessionRequest) { r.Asker = "maria" }); err != nil || p.GetOwner() == nil {
			t.Fatal(p, err)
		}
		want("session moved", "maria")
		b.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Elsewhere, r.Asker = kvtierv1.Elsewhere_ELSEWHERE_BRING, "engine of t"
		})
		want("session moved", "engine of t")
		w.owner("s", b)
		b.Crash()
		w.Eventually(30*time.Second, "it is taken over", func() bool {
			_, err := c.open("s", func(r *kvtierv1.OpenSessionRequest) { r.Asker = "another engine of t" })
			return err == nil
		})
		want("session taken over", "another engine of t")
		if _, err := a.m.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Session: "s", Tenant: "t", Asker: "paul"}); err != nil {
			t.Fatal(err)
		}
		want("session closed by force", "paul")
	})
}
