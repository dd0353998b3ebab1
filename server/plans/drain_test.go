package plans

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
)

const (
	left      = kvtierv1.NodeState_NODE_STATE_LEFT
	draining  = kvtierv1.NodeState_NODE_STATE_DRAINING
	cancelled = kvtierv1.PlanState_PLAN_STATE_CANCELLED
)

// populate writes chains 1 to 4 to x. The first two are sessions, and chain 4 is also on other.
func populate(x, other *testNode) {
	x.session("a", 1, 40)
	x.session("b", 2, 30)
	x.put(3, 100)
	x.put(4, 20)
	other.fetch(4, 20)
}

var chains = map[int]int{1: 40, 2: 30, 3: 100, 4: 20}

// mustHave checks that nodes get every block of the chains.
func mustHave(t *testing.T, nodes []*testNode) {
	t.Helper()
	for _, m := range nodes {
		for c, n := range chains {
			if got := m.fetch(c, n); got != n {
				t.Errorf("node %d gets %d of %d blocks of chain %d", m.Index, got, n, c)
			}
		}
	}
}

// startReaders fetches chains until stop is called, which returns the total and incomplete fetch
// counts.
func startReaders(tc *testCluster, nodes []*testNode) (stop func() (fetches, failed int)) {
	ended := make(chan struct{})
	var wg sync.WaitGroup
	var fetches, bad int
	wg.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-ended:
				return
			case <-time.After(30 * time.Millisecond):
			}
			m := nodes[i%len(nodes)]
			c := 1 + i%len(chains)
			fetches++
			if m.fetch(c, chains[c]) != chains[c] {
				bad++
			}
		}
	})

	return func() (int, int) {
		close(ended)
		wg.Wait()
		return fetches, bad
	}
}

// checkDrained verifies that x has left, has no sessions or claims, and is not needed to read any
// block.
func checkDrained(t *testing.T, tc *testCluster, x *testNode) {
	t.Helper()
	rest := tc.Running(x)
	tc.Eventually(10*time.Second, "the node has left", func() bool { return rest[0].StateOf(x.ID) == left })
	if n := rest[0].runner.countSessions(x.ID, false).owned; n != 0 {
		t.Errorf("%d sessions are left", n)
	}

	tc.Eventually(20*time.Second, "the claims of the node are gone", func() bool {
		var claims int64
		rest[0].Cluster.Directory().Read(func(s *dirstate.State) { n, _ := s.Node(x.ID); claims = n.Claims })
		return claims == 0
	})
	x.Crash()
	mustHave(t, rest)
}

func TestDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		stop := startReaders(tc, rest)
		id := rest[0].drain(x, nil)
		p := rest[1].mustEnd(id, done)
		if fetches, bad := stop(); bad > 0 || fetches == 0 {
			t.Errorf("%d of %d fetches failed", bad, fetches)
		}

		if p.GetRemainingBytes() != 0 {
			t.Errorf("got plan %v, want no remaining bytes", p)
		}

		for _, name := range []string{"a", "b"} {
			if o := rest[0].owner(name); o == x || o == nil {
				t.Errorf("session %s was not moved off the drained node", name)
			}
		}

		mustHave(t, []*testNode{x}) // it keeps serving
		var trail []string
		rest[0].Cluster.Directory().Read(func(s *dirstate.State) {
			s.Audit(func(r *dirstate.AuditRecord) { trail = append(trail, r.GetRequester()+": "+r.GetAction()) })
		})

		for _, want := range []string{"operator: drain started", "operator: session moved", "cluster: drain done", "cluster: node left"} {
			if !slices.Contains(trail, want) {
				t.Errorf("%q is not in the audit trail %q", want, trail)
			}
		}

		checkDrained(t, tc, x)
		tc.Eventually(10*time.Second, "the departure to be announced", func() bool {
			info, _ := rest[0].Cluster.Members().View().Find(x.ID)
			return info.Left
		})

		x.Start()
		tc.Eventually(20*time.Second, "the node is seen again", func() bool { return rest[0].Cluster.Reachable(x.ID) })
		if s := rest[0].StateOf(x.ID); s != left {
			t.Errorf("the drained node is %v after a restart", s)
		}
		if err := rest[0].runner.Undrain(context.Background(), x.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(20*time.Second, "the node to be up and publish claims", func() bool {
			var n dirstate.Node
			rest[0].Cluster.Directory().Read(func(s *dirstate.State) { n, _ = s.Node(x.ID) })
			return n.State == nodeUp && n.Claims > 0
		})
	})
}

func TestDrainOfTheLeader(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Leader()
		populate(x, tc.Running(x)[0])
		tc.Running(x)[0].mustEnd(x.drain(x, nil), done)
		checkDrained(t, tc, x)
	})
}

func TestDrainOfTwoNodes(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		y := tc.Running(x, tc.Leader())[0]
		populate(x, y)
		y.fetch(3, 100) // each holds what the other has
		rest := tc.Running(x, y)
		one := rest[0].drain(x, nil)
		two := rest[0].drain(y, nil)
		rest[0].mustEnd(one, done)
		rest[0].mustEnd(two, done)
		y.Crash()
		checkDrained(t, tc, x)
	})
}

func TestDrainOfTheLastNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		a.mustEnd(a.drain(b, nil), done) // nothing to do
		_, err := a.runner.ProposeDrain(t.Context(), a.ID, nil)
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Fatalf("drain of the last node: %v", err)
		}
		if s := b.StateOf(a.ID); s != nodeUp {
			t.Errorf("a drain that was refused made the node %v", s)
		}
	})
}

// slow makes a drain take several seconds.
var slow = &kvtierv1.PlanOptions{NodeBytesPerSecond: 100 << 10}

func TestUndrainDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		id := rest[0].drain(x, slow)
		tc.Eventually(10*time.Second, "the drain to start", func() bool {
			s, err := rest[0].runner.Status(context.Background(), id)
			return err == nil && s.GetLive().GetDoneBytes() > 0
		})

		if err := rest[0].runner.Undrain(t.Context(), x.ID, "operator"); err != nil {
			t.Fatal(err)
		}

		rest[0].mustEnd(id, cancelled)
		tc.Eventually(10*time.Second, "all migrations to end", func() bool {
			allActive := true
			for _, name := range []string{"t/a", "t/b"} {
				rest[0].Cluster.Directory().Read(func(s *dirstate.State) {
					rec, _ := s.Session(name)
					allActive = allActive && rec.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE
				})
			}
			return allActive && rest[0].StateOf(x.ID) == nodeUp
		})
		mustHave(t, tc.Nodes)
	})
}

func TestCancelDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		id := rest[0].drain(x, slow)
		tc.Eventually(time.Minute, "the evacuation to start", func() bool {
			x.runner.mu.Lock()
			job := x.runner.mu.job
			x.runner.mu.Unlock()
			return job != nil && job.snapshot().GetCopiedBytes() > 0
		})

		if _, err := rest[0].runner.Cancel(t.Context(), id, "operator"); err != nil {
			t.Fatal(err)
		}
		if s := rest[0].StateOf(x.ID); s != draining {
			t.Errorf("the node is %v after its drain was cancelled", s)
		}

		x.runner.mu.Lock()
		job := x.runner.mu.job
		x.runner.mu.Unlock()

		tc.Eventually(10*time.Second, "the copying ends", func() bool {
			select {
			case <-job.ended:
				return true
			default:
				return false
			}
		})

		mustHave(t, tc.Nodes)

		// It can be drained again.
		rest[0].mustEnd(rest[0].drain(x, nil), done)
		checkDrained(t, tc, x)
	})
}

func TestLeaderDiesDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		x := tc.Follower()
		rest := tc.Running(x, leader)
		populate(x, rest[0])
		id := rest[0].drain(x, slow)
		tc.Eventually(time.Minute, "a session has moved", func() bool {
			return rest[0].owner("a") != x || rest[0].owner("b") != x
		})

		leader.Crash()
		p := rest[0].waitForPlan(id, 10*time.Minute)
		if p.GetState() != done {
			t.Fatalf("got plan %v, want it done", p)
		}

		tc.Eventually(10*time.Second, "the node has left", func() bool { return rest[0].StateOf(x.ID) == left })
		leader.Start()
		tc.Eventually(20*time.Second, "the old leader to rejoin and reach its peers", func() bool {
			return rest[0].StateOf(leader.ID) == nodeUp &&
				!slices.ContainsFunc(rest, func(m *testNode) bool { return !leader.Cluster.Reachable(m.ID) })
		})
		checkDrained(t, tc, x)
	})
}

func TestTargetDiesDuringDrain(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x, tc.Leader())
		populate(x, tc.Leader())
		id := rest[0].drain(x, slow)
		var victim *testNode
		for _, s := range rest[0].runner.plan(id).GetSteps() {
			if to := tc.Nodes[s.GetTo()[0]-1]; s.GetKind() == moveKind && to != tc.Leader() && to != rest[0] {
				victim = to
			}
		}

		if victim == nil {
			victim = rest[1]
		}

		victim.Crash()
		stop := startReaders(tc, []*testNode{rest[0]})
		rest[0].mustEnd(id, done)
		if fetches, bad := stop(); bad > 0 {
			t.Errorf("%d of %d fetches failed", bad, fetches)
		}
		checkDrained(t, tc, x)
	})
}

func TestDeadline(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		id := rest[0].drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 20 << 10, DeadlineMs: 6000})
		start := time.Now()
		p := rest[0].mustEnd(id, failed)
		if took := time.Since(start); took > 10*time.Second {
			t.Errorf("a deadline of 6 s took %v", took)
		}

		if (p.GetRemainingSessions() == 0 && p.GetRemainingBytes() == 0) ||
			!strings.Contains(p.GetReason(), "deadline") {
			t.Errorf("got plan %v, want remaining work and the deadline as the reason", p)
		}
		if s := rest[0].StateOf(x.ID); s != draining {
			t.Errorf("the node is %v, want draining", s)
		}
		mustHave(t, tc.Nodes)
	})
}

// A drain that times out reports what it copied.
func TestDeadlineDuringEvacuation(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		x.put(3, 500)
		p := rest[0].mustEnd(
			rest[0].drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 50 * pageBytes, DeadlineMs: 6000}), failed)
		if copied := p.GetCopiedBytes(); copied < 100*pageBytes || copied+p.GetRemainingBytes() > 520*pageBytes ||
			copied+p.GetRemainingBytes() < 480*pageBytes {
			t.Errorf("%d bytes were copied and %d are left, of %d", copied, p.GetRemainingBytes(), 500*pageBytes)
		}
	})
}

func TestDropCold(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		x.put(5, 50)
		time.Sleep(10 * time.Second)
		populate(x, rest[0])
		p := rest[0].mustEnd(rest[0].drain(x, &kvtierv1.PlanOptions{DropCold: true, HotWindowMs: 5000}), done)
		if !strings.Contains(p.GetReason(), "50 cold blocks were dropped") {
			t.Errorf("got plan %v, want it to report 50 dropped cold blocks", p)
		}

		checkDrained(t, tc, x)
		if n := rest[0].fetch(5, 50); n != 0 {
			t.Errorf("%d cold blocks were copied, want 0", n)
		}
	})
}

// The rate limit holds to within 5%.
func TestBandwidth(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		x.put(3, 500)
		const rate = 200 << 10
		start := time.Now()
		id := rest[0].drain(x, &kvtierv1.PlanOptions{TotalBytesPerSecond: rate})
		if p := rest[0].mustEnd(id, done); p.GetCopiedBytes() != 500*pageBytes {
			t.Fatalf("got plan %v, want 500 pages copied", p)
		}

		ideal := float64(500*pageBytes) / rate

		// Allow for planning and verification.
		if took := time.Since(start).Seconds(); took < ideal/1.05 || took > ideal*1.05+1.5 {
			t.Errorf("the drain took %.1f s, want %.1f s", took, ideal)
		}
	})
}

func TestRebalance(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		for i := range 12 {
			x.session(fmt.Sprint("s", i), 10+i, 20)
		}

		q := &kvtierv1.PlanRebalanceRequest{WeightBytes: 1}
		plan, err := rest[0].runner.ProposeRebalance(t.Context(), q)
		if err != nil || len(plan.GetSteps()) < 6 {
			t.Fatalf("ProposeRebalance: got %d steps, %v; want at least 6", len(plan.GetSteps()), err)
		}

		var steps []*kvtierv1.PlanStep
		for _, s := range plan.GetSteps() {
			steps = append(steps, s.GetStep())
		}

		// Sessions that migrate or close in the meantime are skipped.
		err = x.svc.StartMigration(t.Context(), steps[0].GetSession(), other(rest, steps[0]).ID, 0, time.Minute)
		if err != nil {
			t.Fatal(err)
		}

		_, closed, _ := strings.Cut(steps[1].GetSession(), "/")
		_, err = x.svc.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Tenant: "t", Session: closed})
		if err != nil {
			t.Fatal(err)
		}

		tc.Eventually(10*time.Second, "the migration to finish",
			func() bool { current, _ := rest[0].runner.session(steps[0].GetSession()); return current.epoch == 2 })
		id, err := rest[0].runner.Apply(t.Context(), steps, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}

		if _, err := rest[0].runner.Apply(t.Context(), steps, nil, "operator"); !errors.Is(err, paging.ErrNoSpace) {
			t.Errorf("a second plan: %v", err)
		}

		p := rest[0].mustEnd(id, done)
		for i, s := range p.GetSteps() {
			current, known := rest[0].runner.session(s.GetSession())
			want := stepDone
			if i < 2 {
				want = stepSkipped
			}
			if s.GetState() != want || (i > 1 && (!known || current.owner != idOf(s.GetTo()))) {
				t.Errorf("step %d: got %v, want state %v", i, s, want)
			}
		}

		// Claims are published asynchronously. Until the targets' claims arrive, the source counts
		// its copies of the migrated blocks as unreplicated and so still looks overloaded.
		tc.Eventually(time.Second, "the source to see the targets' claims", func() bool {
			unreplicated := 0
			x.runner.holdings().eachUnreplicated(func(unreplicatedBlock) { unreplicated++ })
			return unreplicated == 20*(len(x.runner.sessionsOf(x.ID))+1) // its sessions and the closed one
		})

		if again, err := rest[0].runner.ProposeRebalance(t.Context(), q); err != nil || len(again.GetSteps()) > 2 {
			t.Errorf("follow-up plan, want at most the two skipped steps: %v, %v", again, err)
		}

		tc.Eventually(5*time.Second, "another node to see that the plan is done", func() bool {
			st, err := rest[1].runner.Status(context.Background(), nil)
			return err == nil && st.GetRecord().GetState() == done
		})
	})
}

// other returns a node that is neither the step's source nor its target.
func other(nodes []*testNode, s *kvtierv1.PlanStep) *testNode {
	for _, m := range nodes {
		if m.ID != idOf(s.GetTo()) && m.ID != idOf(s.GetFrom()) {
			return m
		}
	}
	return nil
}

// A request that races with shutdown starts no evacuation.
func TestStopBeginsNoEvacuation(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		id := rest[0].drain(x, slow)
		tc.Eventually(5*time.Second, "the node knows of its drain", func() bool { return x.runner.plan(id) != nil })
		x.runner.Close()
		_, err := x.runner.ensureEvacuation(t.Context(), &kvtierv1.EvacuateRequest{Plan: id, Attempt: 100})
		if !errors.Is(err, paging.ErrClosed) {
			t.Errorf("%v, want %v", err, paging.ErrClosed)
		}
	})
}

// An evacuation that stopped without a result is restarted.
func TestInterruptedEvacuationRestarts(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		x.put(3, 300)
		id := rest[0].drain(x, &kvtierv1.PlanOptions{NodeBytesPerSecond: 64 << 10})
		job := func() *evacuation {
			x.runner.mu.Lock()
			defer x.runner.mu.Unlock()
			return x.runner.mu.job
		}

		tc.Eventually(10*time.Second, "the node copies", func() bool { return job() != nil })
		broken := job()
		broken.cancel()
		<-broken.ended
		rest[0].mustEnd(id, done)
		x.Crash()
		if n := rest[0].fetch(3, 300); n != 300 {
			t.Errorf("the others have %d of 300 blocks", n)
		}

		if unknown := (&evacuation{r: rest[0].runner, plan: []byte("unknown plan")}); !unknown.planActive() {
			t.Error("an unknown plan was treated as ended")
		}
	})
}

// A drain finishes despite continuing writes, and reports that the latest ones were not copied.
func TestDrainWhileItsEnginesWrite(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		stop := make(chan struct{})
		ended := make(chan struct{})
		var written atomic.Int32
		go func() {
			defer close(ended)
			for {
				select {
				case <-stop:
					return
				case <-time.After(20 * time.Millisecond):
					x.write(9, int(written.Load()), 1)
					written.Add(1)
				}
			}
		}()

		start := time.Now()
		p := rest[0].waitForPlan(rest[0].drain(x, nil), 2*time.Minute)
		took := time.Since(start)
		before := int(written.Load())
		close(stop)
		<-ended
		t.Logf("%v after %v: %q, %d blocks were written", p.GetState(), took, p.GetReason(), before)
		if p.GetState() != done || took > 20*time.Second || !strings.Contains(p.GetReason(), "still writing") {
			t.Errorf("the drain is %v after %v: %s", p.GetState(), took, p.GetReason())
		}

		checkDrained(t, tc, x)
		if got := rest[0].fetch(9, before); got < before-25 { // half a second
			t.Errorf("%d of %d blocks written during the drain were copied", got, before)
		}
	})
}

// The plan pauses while the draining node is down.
func TestDrainedNodeDies(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		populate(x, rest[0])
		id := rest[0].drain(x, slow)
		tc.Eventually(time.Minute, "a session has moved",
			func() bool { return rest[0].owner("a") != x || rest[0].owner("b") != x })
		x.Crash()
		tc.Eventually(time.Minute, "the plan waits", func() bool {
			p := rest[0].runner.plan(id)
			return p.GetState() == paused && strings.Contains(p.GetReason(), "is down")
		})

		x.Start()
		rest[0].mustEnd(id, done)
		if s := rest[0].StateOf(x.ID); s != left || rest[0].owner("a") == x || rest[0].owner("b") == x {
			t.Errorf("the node is %v, or owns sessions", s)
		}
	})
}

func TestDrainConfirmsCopiesBeyondTheClaimBudget(t *testing.T) {
	t.Parallel()
	withClaimBudget(t, 3, 12, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		x.Write(clustertest.Chain(1, 0, 60), 0, clustertest.Page)
		leader := tc.Leader()
		if p := leader.mustEnd(leader.drain(x, nil), done); p.GetRemainingBytes() != 0 {
			t.Errorf("got plan %v, want no remaining bytes", p)
		}
	})
}

func TestDrainAndMigrationPreserveBlockSettings(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		target := tc.Running(x)[0]
		populate(x, target)

		// Chain 1 belongs to a session, 3 exists only here, and the target already has 4.
		retention := paging.Retention{Priority: 90, TTL: time.Hour, RefreshOnHit: true}
		for _, c := range []int{1, 3, 4} {
			x.Tiers.Retain(tc.NamespaceID, chain(c, 2), retention)
			x.Tiers.Pin(tc.NamespaceID, chain(c, 1), time.Hour)
		}
		check := func(c int) bool {
			got, _ := target.Tiers.Settings(tc.NamespaceID, chain(c, 3))
			return len(got) == 2 && got[0].Retention == retention && got[0].Pin > 50*time.Minute && got[1].Pin == 0
		}

		id, err := target.runner.Apply(t.Context(), []*kvtierv1.PlanStep{{
			Kind: kvtierv1.StepKind_STEP_KIND_MOVE, Session: "t/a", Epoch: 1, From: x.ID[:], To: target.ID[:],
		}}, nil, "operator")
		if err != nil {
			t.Fatal(err)
		}
		target.mustEnd(id, done)
		tc.Eventually(time.Minute, "the settings follow the session", func() bool { return check(1) })

		if p := target.mustEnd(target.drain(x, nil), done); p.GetReason() != "" || !check(3) || !check(4) {
			t.Errorf("the settings did not follow the drain: %q", p.GetReason())
		}
	})
}

func TestDrainReportsLostBlockSettings(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		target := tc.Running(x)[0]
		x.put(3, 10)
		x.Tiers.Retain(tc.NamespaceID, chain(3, 2), paging.Retention{Priority: 90})
		time.Sleep(2 * defaultHotWindow)

		p := target.mustEnd(target.drain(x, &kvtierv1.PlanOptions{DropCold: true}), done)
		if !strings.Contains(p.GetReason(), "priority or pin of 2 blocks") {
			t.Errorf("reason: %q", p.GetReason())
		}
	})
}
