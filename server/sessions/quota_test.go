package sessions

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// withDayTTL opens a session that expires, but not during a test.
func withDayTTL(r *kvtierv1.OpenSessionRequest) {
	r.Ttl = durationpb.New(24 * time.Hour)
}

// sessionNames returns the sorted names of the sessions in this node's replica.
func (m *testNode) sessionNames() (names []string) {
	m.svc.eachSession(func(rec *dirstate.Session) {
		_, name := splitName(rec.GetSession())
		names = append(names, name)
	})
	slices.Sort(names)
	return names
}

func TestWhichSessionsMayExpireEarly(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		keeper := tc.Nodes[0].svc.reconciler.quotas
		for name, change := range map[string]func(*dirstate.Session){
			"abandoned": func(*dirstate.Session) {},
			"recent":    func(rec *dirstate.Session) { rec.UsedUnixMs += 2 * time.Minute.Milliseconds() },
			"no TTL":    func(rec *dirstate.Session) { rec.Retention = nil },
			"migrating": func(rec *dirstate.Session) { rec.State = kvtierv1.SessionState_SESSION_STATE_MIGRATING },
			"frozen":    func(rec *dirstate.Session) { rec.State = kvtierv1.SessionState_SESSION_STATE_FROZEN },
		} {
			rec := &dirstate.Session{
				State:      kvtierv1.SessionState_SESSION_STATE_ACTIVE,
				Retention:  &kvtierv1.RetainSession{TtlMs: uint64(time.Hour.Milliseconds())},
				UsedUnixMs: keeper.directory().NowMillis() - 11*time.Minute.Milliseconds(),
			}
			change(rec)
			if got := keeper.mayExpireEarly(rec); got != (name == "abandoned") {
				t.Errorf("%s: mayExpireEarly = %v", name, got)
			}
		}
	})
}

func TestChooseIdlest(t *testing.T) {
	session := func(name string, used int64, blocks uint64) *dirstate.Session {
		return &dirstate.Session{Session: name, UsedUnixMs: used, Chain: &kvtierv1.SessionChain{Blocks: blocks}}
	}
	for _, test := range []struct {
		excess map[string]quotaExcess
		want   []string
	}{
		{map[string]quotaExcess{"a": {sessions: 2, blocks: -5}}, []string{"a/empty", "a/old"}},
		{map[string]quotaExcess{"a": {sessions: -5, blocks: 10}}, []string{"a/old"}},
		{map[string]quotaExcess{"a": {sessions: -5, blocks: 11}}, []string{"a/old", "a/new"}},
		{map[string]quotaExcess{"a": {sessions: 1}, "b": {sessions: 9}}, []string{"b/oldest", "a/empty"}},
	} {
		candidates := []*dirstate.Session{
			session("a/new", 4, 10), session("a/old", 3, 10), session("a/empty", 2, 0), session("b/oldest", 1, 10),
		}
		var got []string
		for _, rec := range chooseIdlest(candidates, test.excess) {
			got = append(got, rec.GetSession())
		}
		if !slices.Equal(got, test.want) {
			t.Errorf("chose %v, want %v", got, test.want)
		}
	}

	many := slices.Repeat([]*dirstate.Session{session("a/s", 1, 1)}, 2*maxExpiriesPerCommand)
	if n := len(chooseIdlest(many, map[string]quotaExcess{"a": {blocks: 1 << 20}})); n != maxExpiriesPerCommand {
		t.Errorf("chose %d sessions, want the %d of one command", n, maxExpiriesPerCommand)
	}
}

// Abandoned sessions make room for the blocks of a live one, unless their TTL has been removed since the scan.
func TestIdleSessionsExpireNearTheBlockQuota(t *testing.T) {
	t.Parallel()
	limitSessions := func(tc *testCluster) { tc.configure = func(c *Config) { c.MaxPerTenant = 100 } }
	withCluster(t, 1, limitSessions, func(t *testing.T, tc *testCluster) {
		m := tc.Nodes[0]
		hashes := chain(chainA, 0, maxCallHashes)
		const count = maxBlocks / maxCallHashes
		for i := range count {
			name := fmt.Sprintf("s%02d", i)
			m.mustOpen(name, withDayTTL)
			if _, err := m.append(name, 0, hashes); err != nil {
				t.Fatal(err)
			}
		}
		m.mustOpen("live", withDayTTL)
		if _, err := m.append("live", 0, hashes[:1]); !errors.Is(err, paging.ErrOverQuota) {
			t.Fatalf("append while all sessions are in use = %v, want ErrOverQuota", err)
		}

		scanned := m.svc.records.get("t/s00")
		m.mustOpen("s00", func(r *kvtierv1.OpenSessionRequest) { r.Ttl = durationpb.New(0) })
		time.Sleep(minIdleForQuota + 2*expireInterval)
		if names := m.sessionNames(); len(names) != count-1 || names[1] != "s00" || names[2] != "s03" {
			t.Errorf("got the sessions %v, want all but s01 and s02", names)
		}
		if _, err := m.append("live", 0, hashes); err != nil {
			t.Error(err)
		}

		// The tenant is near its quota again.
		if err := m.svc.reconciler.quotas.expire([]*dirstate.Session{scanned}); err != nil {
			t.Error(err)
		}
		time.Sleep(2 * expireInterval)
		if names, n := m.sessionNames(), m.svc.Metrics().QuotaExpiries; names[1] != "s00" || n != 3 {
			t.Errorf("got the sessions %v after %d expiries, want s00 among them after 3", names, n)
		}
	})
}

// A new leader orders the sessions of all owners by their last use, although it has served none of them.
func TestIdleSessionsExpireNearTheSessionQuota(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	limitSessions := func(tc *testCluster) { tc.configure = func(c *Config) { c.MaxPerTenant = 20 } }
	withCluster(t, 3, limitSessions, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		owners := tc.Running(leader)
		var want []string
		for i := range 20 {
			name := fmt.Sprintf("s%02d", i)
			owners[i%2].mustOpen(name, withDayTTL)
			owners[i%2].writeAndAppend(name, 10+i, 0, 1)
			if i != 2 && i != 3 {
				want = append(want, name)
			}
		}

		// The two oldest sessions are used again, and a migration is no use.
		time.Sleep(minIdleForQuota - time.Minute)
		owners[0].writeAndAppend("s00", 10, 1, 1)
		owners[1].writeAndAppend("s01", 11, 1, 1)
		owners[0].mustMigrate("s02", owners[1])
		if _, err := owners[0].open("new", withDayTTL); !errors.Is(err, paging.ErrOverQuota) {
			t.Fatalf("open while all sessions are recent = %v, want ErrOverQuota", err)
		}

		leader.Crash()
		time.Sleep(2 * time.Minute)
		expiries := owners[0].svc.Metrics().QuotaExpiries + owners[1].svc.Metrics().QuotaExpiries
		if got := owners[0].sessionNames(); !slices.Equal(got, want) || expiries != 2 {
			t.Errorf("got the sessions %v after %d expiries, want all but s02 and s03", got, expiries)
		}
		owners[0].mustOpen("new", withDayTTL)
	})
}
