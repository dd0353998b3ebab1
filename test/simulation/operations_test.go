//go:build simulation

package simulation

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// An operation is something that an engine or an operator does, through the public clients. It records in the model
// what it was promised. Its error is only counted; a check decides whether a failure breaks a promise.
type operation struct {
	name string
	run  func(*world) error
}

// An operation that is listed twice runs twice as often.
var engineOperations = []operation{
	{"save", savePrompt},
	{"save", savePrompt},
	{"load", loadPrompt},
	{"load", loadPrompt},
	{"append", appendTurn},
	{"append", appendTurn},
	{"evict", evictPrompt},
	{"retain", retainPrompt},
}

var operatorOperations = []operation{
	{"drain-and-restart", drainAndRestart},
	{"drain-and-wipe", drainAndWipe},
	{"cancel-drain", cancelDrain},
	{"rebalance", rebalance},
	{"migrate", migrateSession},
	{"purge", purgeTenant},
	{"add-node", addNode},
	{"replace-node", replaceNode},
	{"scale-away", scaleAway},
}

const (
	maxSessions = 6
	maxMembers  = 5  // beyond which operators add no node
	maxMachines = 16 // in a whole run
	maxVanished = 3  // likewise

	loadTimeout    = 3 * time.Second
	sessionTimeout = 3 * time.Second
)

func (w *world) perform(o operation) {
	err := o.run(w)
	if err != nil && !errors.Is(err, errSkipped) {
		w.logf("%s failed: %v", o.name, err)
	}
	w.count("operation "+o.name, err)
}

// Engines.

// save stores the blocks of a request from first on. Unless isLocal, the node may skip those that a peer has.
func (p *process) save(q *prompt, first, end int, isLocal bool) error {
	defer q.use()()
	engine, err := p.engine(q.ns)
	if err != nil {
		return err
	}

	hashes := q.hashes(end)
	for _, run := range q.ns.writes(first, end) {
		request := client.ReserveRequest{
			Namespace: q.ns.id, Hashes: hashes[run.First:run.End], FirstBlock: run.First, Parts: run.Parts,
			Parent: paging.ParentOf(paging.BlockHash{}, hashes, run.First), Local: isLocal,
		}
		fill := func(row, part int, page []byte) error {
			copy(page, q.ns.page(request.Hashes[row], part, time.Now()))
			return nil
		}
		outcomes, err := engine.WriteBlocks(p.w.ctx, request, client.CommitOptions{}, fill)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(outcomes, isNotStored) {
			return fmt.Errorf("save %s at %s: %v", q, p, outcomes)
		}
	}
	return nil
}

func isNotStored(o paging.Outcome) bool {
	stored := []paging.Outcome{
		paging.OutcomeCommitted, paging.OutcomeExists, paging.OutcomeDuplicate, paging.OutcomeDuplicateDivergent,
		paging.OutcomeNotReached, // it has no page, or follows a block with another outcome
	}
	return !slices.Contains(stored, o)
}

// load fetches a prefix and checks what arrives. It fails unless all blocks hit.
func (p *process) load(q *prompt, blocks int) error {
	engine, err := p.engine(q.ns)
	if err != nil {
		return err
	}

	defer q.use()()
	l := load{at: p, engine: engine, prompt: q, began: time.Now(), appliedPurge: p.inside.Hierarchy.LatestPurge()}
	request := client.FetchRequest{Namespace: q.ns.id, Hashes: q.hashes(blocks), Timeout: loadTimeout}
	lease, err := engine.Fetch(p.w.ctx, request)
	p.w.checkLoad(l, lease, err)
	if err != nil {
		return err
	}
	defer lease.ReleaseAsync()
	if lease.UsableBlocks < blocks {
		return fmt.Errorf("load %s at %s: %d of %d blocks: %v", q, p, lease.UsableBlocks, blocks, lease.Misses)
	}
	return nil
}

// fillCaches writes as much as each tenant's last tier holds, on every node.
func (w *world) fillCaches() {
	const blocks = 8 * turnBlocks
	for _, p := range w.caching() {
		for _, tenant := range p.config().Tenants {
			namespaces := slices.DeleteFunc(slices.Clone(w.namespaces),
				func(ns *namespace) bool { return ns.Tenant != tenant.Name })
			for range max(tenant.RAMBytes, tenant.NVMeBytes) / (blocks * paging.UnitBytes) {
				q := pick(namespaces...).newPrompt(blocks)
				w.prompts = append(w.prompts, q)
				w.count("operation save", p.save(q, 0, blocks, false /* isLocal */))
			}
		}
	}
}

func savePrompt(w *world) error {
	p, q := w.anyCache(), w.nextPrompt()
	began, blocks, holders := time.Now(), q.blocks, w.holdersOf(q)
	if err := p.save(q, 0, blocks, false /* isLocal */); err != nil {
		return err
	}
	w.logf("saved %d blocks of %s at %s", blocks, q, p)

	// Reading every save would leave no block that was never hit.
	if oneIn(2) {
		w.checkSaveIsReadable(p, q, blocks, began, holders)
	}
	return nil
}

func loadPrompt(w *world) error {
	q := w.knownPrompt()
	return w.anyCache().load(q, q.blocks)
}

func evictPrompt(w *world) error {
	q := w.knownPrompt()
	engine, err := w.anyCache().engine(q.ns)
	if err != nil {
		return err
	}
	tail := q.hashes(q.blocks)[rand.N(q.blocks):]
	if q.isDisposable {
		_, err = engine.Drop(w.ctx, q.ns.id, tail)
	} else {
		_, err = engine.Demote(w.ctx, q.ns.id, tail, client.TierRAM)
	}
	return err
}

func appendTurn(w *world) error {
	if ns := pick(w.namespaces...); len(w.sessions) < maxSessions && ns.Tenant != agedTenant {
		s := newSession(ns)
		s.follows = oneIn(2)
		w.sessions = append(w.sessions, s)
	}
	if len(w.sessions) == 0 {
		return errSkipped
	}
	return w.appendTo(pick(w.sessions...))
}

// retainPrompt gives a prompt a priority, as an engine does at the end of a request that has asked for one. It does so
// rarely, so that most blocks stay ordinary.
func retainPrompt(w *world) error {
	if !oneIn(8) {
		return errSkipped
	}
	q := w.knownPrompt()
	defer q.use()()
	engine, err := w.anyCache().engine(q.ns)
	if err != nil {
		return err
	}
	retention := client.Retention{Priority: pick[uint8](10, 90), TTL: pick(15*time.Second, 10*time.Minute)}
	_, err = engine.Retain(w.ctx, q.ns.id, q.hashes(q.blocks), retention)
	return err
}

// route returns the session's owner as some node knows it. Like a stale router, it sometimes returns another node.
func (w *world) route(s *session) *process {
	via := w.anyCache()
	if record := via.sessionRecord(s); record != nil && !s.follows && !oneIn(8) {
		for _, p := range w.caching() {
			if p.isOwner(record) {
				return p
			}
		}
	}
	return via
}

func (w *world) appendTo(s *session) error { return w.appendAt(w.route(s), s) }

// appendAt opens a session, saves another turn and appends it.
func (w *world) appendAt(p *process, s *session) error {
	if s.isBusy {
		return errSkipped
	}
	s.isBusy = true
	defer func() { s.isBusy = false }()

	q := s.prompt
	began := time.Now()
	engine, err := p.engine(q.ns)
	if err != nil {
		return err
	}
	options := client.SessionOptions{Name: s.name, Namespace: q.ns.id, MigrateHere: s.follows}
	handle, err := engine.OpenSession(w.within(sessionTimeout), options)
	if errors.Is(err, paging.ErrLost) {
		w.checkSessionLength(s, 0)
		err = errors.Join(err, engine.CloseSession(w.within(sessionTimeout), "", s.name))
	}
	if err != nil {
		return fmt.Errorf("open %s at %s: %w", s.name, p, err)
	}
	defer handle.Close()

	// If the session has lost its hashes, the append may restore its length on other nodes than those that lost them.
	copiesAtOpen := s.copies

	// A session may have blocks whose pages were not stored, so a failed save does not end the turn.
	opened := handle.Info()
	first := int(opened.GetBlocks())
	end := first + turnBlocks
	w.count("operation save", p.save(q, first, end, false /* isLocal */))
	mustSucceed(handle.Append(uint64(first), q.hashes(end)[first:]))
	if err := handle.Wait(w.within(sessionTimeout)); err != nil {
		return fmt.Errorf("append to %s at %s: %w", s.name, p, err)
	}

	// Only now is it certain that the node was the owner, and that the length which it reported was current.
	epoch := handle.Info().GetEpoch()
	if epoch != opened.GetEpoch() {
		// The node may have been a former owner that was cut off, and has taken the session over again since.
		w.logf("%s had %d blocks in epoch %d, and was opened again", s.name, first, opened.GetEpoch())
		first = int(handle.Info().GetBlocks())
		end = max(end, first)
	}
	w.logf("appended to %s at %s: %d blocks in epoch %d", s.name, p, end, epoch)
	s.copies = copiesAtOpen
	w.checkSessionLength(s, first)
	w.checkOwner(s, p, epoch)
	q.blocks = end
	s.appended, s.epoch, s.owner = began, epoch, p.machine
	s.owners, s.copies = map[*machine]bool{p.machine: true}, nil
	s.unreplacedBackup = nil
	return nil
}

// Operators.

func randomPlanOptions() admin.PlanOptions {
	return admin.PlanOptions{NodeBytesPerSecond: pick[int64](0, 0, 1<<20, 256<<10), Timeout: pick(0, 0, 20*time.Second)}
}

func ignoreProgress(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {}

// maintain does work on a machine that no other operator works on. It then returns it to service, unless it is retired.
func (w *world) maintain(m *machine, work func(*machine) error) error {
	if m.hasOperator || !m.process.isServing() {
		return errSkipped
	}
	m.hasOperator = true
	in := w.beginIncident("drain", drainsNode, m)
	err := work(m)

	m.isDrained = false
	if !m.isRetired {
		w.logf("undrain %s", m)
		w.await("undrain", func() error {
			_, err := w.anyProcess().admin.Undrain(w.ctx, m.name)
			return err
		})
	}
	m.hasOperator, in.ended = false, time.Now()
	return err
}

// drain returns nil if the cluster says that m is safe to stop.
func (w *world) drain(m *machine) error { return w.drainWith(m, randomPlanOptions()) }

// drainWith is drain with the given options.
func (w *world) drainWith(m *machine, options admin.PlanOptions) error {
	via := w.anyProcess()
	began := time.Now()
	w.logf("drain %s through %s: %+v", m, via, options)
	m.isDrained = false
	status, err := via.admin.Drain(w.within(maxDrainTime), m.name, options, false /* dryRun */, ignoreProgress)
	record := status.GetRecord()
	w.logf("drain of %s ended: %v %q, error %v", m, record.GetState(), record.GetReason(), err)
	w.checkDrainEnded(m, began, options.Timeout, status)

	if err == nil && record.GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		err = errors.New(record.GetReason())
	}
	m.isDrained = err == nil
	w.count("operation drain", err)
	return err
}

// drainAndStop stops a node just after its drain has succeeded. That is no fault, and excuses no loss.
func (w *world) drainAndStop(m *machine, stop func(*process)) error {
	p, began := m.process, time.Now()
	if err := w.drain(m); err != nil {
		return err
	}
	if !p.isServing() {
		return fmt.Errorf("%s was stopped during its drain", m)
	}

	w.logf("stop %s after its drain", m)
	w.observe()
	w.checkOwnsNoSession(p)
	w.observeUnreplacedBackups(p)
	stop(p)
	w.checkQuorumAfterStop(m, began)
	return nil
}

// restartDrained drains a node, stops it, and waits until it is ready again, as the runbook for upgrades does. An
// operator who was interrupted repeats that.
func (w *world) restartDrained(m *machine, stop func(*process)) error {
	for range pick(1, 1, 2) {
		if err := w.drainAndStop(m, stop); err != nil {
			return err
		}
		pause(pick(time.Second, time.Second, 15*time.Second))
		m.start()

		// An engine that has been waiting for its node saves at once.
		q := w.nextPrompt()
		w.count("operation save", m.process.save(q, 0, q.blocks, true /* isLocal */))
		w.await("ready", m.checkReady)
	}
	return nil
}

func drainAndRestart(w *world) error {
	stop := pick((*process).terminate, (*process).terminate, (*process).kill)
	return w.maintain(pick(w.members()...), func(m *machine) error { return w.restartDrained(m, stop) })
}

func drainAndWipe(w *world) error {
	return w.maintain(pick(w.members()...), func(m *machine) error { return w.restartDrained(m, w.wipeDrained) })
}

// wipeDrained only kills the node if another voter has just lost its disks too.
func (w *world) wipeDrained(p *process) {
	if !w.canLose(p) {
		p.kill()
		return
	}
	w.count("operation wipe of a drained node", nil)
	p.wipe()
}

// cancelDrain starts a slow drain, which maintain then cancels.
func cancelDrain(w *world) error {
	return w.maintain(pick(w.members()...), func(m *machine) error {
		w.logf("drain %s briefly", m)
		ctx, options := w.within(rand.N(3*time.Second)), admin.PlanOptions{NodeBytesPerSecond: 256 << 10}
		hasStarted := false
		_, err := w.anyProcess().admin.Drain(ctx, m.name, options, false, /* dryRun */
			func(_ *kvtierv1.PlanProposal, status *kvtierv1.PlanStatus) { hasStarted = hasStarted || status != nil })
		if hasStarted {
			return nil
		}
		return err
	})
}

func rebalance(w *world) error {
	via := w.anyProcess()
	proposal, err := via.admin.PlanRebalance(w.ctx, admin.RebalanceRequest{})
	if err != nil {
		return err
	}
	var steps []*kvtierv1.PlanStep
	for _, proposed := range proposal.GetSteps() {
		steps = append(steps, proposed.GetStep())
	}
	if len(steps) == 0 {
		return errSkipped
	}
	w.logf("rebalance %d sessions", len(steps))
	id, err := via.admin.ApplyPlan(w.ctx, steps, randomPlanOptions())

	var status *kvtierv1.PlanStatus
	for ctx := w.within(20 * time.Second); err == nil && (status == nil || !admin.PlanEnded(status)); {
		time.Sleep(pollInterval)
		status, err = via.admin.Plan(ctx, id)
	}
	if err == nil && status.GetRecord().GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		return errors.New(status.GetRecord().GetReason())
	}
	return err
}

func migrateSession(w *world) error {
	if len(w.sessions) == 0 {
		return errSkipped
	}
	return w.migrate(pick(w.sessions...), pick(w.members()...))
}

func (w *world) migrate(s *session, target *machine) error {
	w.logf("migrate %s to %s", s.name, target)
	request := client.MigrateRequest{
		Session: s.name, Tenant: s.prompt.ns.Tenant, To: target.name, MaxBytesPerSecond: pick[int64](0, 32<<10),
	}
	last, err := w.anyProcess().admin.MigrateSession(w.within(10*time.Second), request,
		func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {})
	if err == nil && last.GetState() != "done" {
		return fmt.Errorf("%s: %s", last.GetState(), last.GetReason())
	}
	return err
}

func purgeTenant(w *world) error {
	// Frequent purges would leave the caches empty, and end every other promise.
	if len(w.purges) >= 3 {
		return errSkipped
	}
	w.purge(pick(w.namespaces...).Tenant)
	return nil
}

// purge repeats the command until it is acknowledged, and waits until every node is done.
func (w *world) purge(tenant string) {
	w.logf("purge %s", tenant)
	p := &purge{tenant: tenant, began: time.Now()}
	w.purges = append(w.purges, p)
	w.await("purge-ends", func() (err error) {
		// A purge that matches nothing is refused.
		ns := w.namespaces[slices.IndexFunc(w.namespaces, func(ns *namespace) bool { return ns.Tenant == tenant })]
		if err := w.anyCache().save(ns.newPrompt(1), 0, 1, true /* isLocal */); err != nil {
			return err
		}
		p.generation, err = w.anyProcess().admin.Purge(w.ctx, paging.Selector{Tenant: tenant})
		return err
	})
	w.await("purge-ends", func() error {
		status, err := w.anyProcess().admin.PurgeStatus(w.ctx, p.generation)
		for _, node := range status.GetNodes() {
			if node.GetState() != admin.PurgeDone {
				return fmt.Errorf("%v", node)
			}
		}
		return err
	})
	w.logf("purge %d of %s is done", p.generation, tenant)
	p.done = time.Now()
}

func addNode(w *world) error {
	if len(w.members()) >= maxMembers || len(w.fleet) >= maxMachines-1 {
		return errSkipped
	}
	w.join(w.addMachine())
	return nil
}

// join starts a new machine, and waits until it is ready.
func (w *world) join(m *machine) {
	m.hasOperator = true
	m.start()
	w.await("ready", m.checkReady)
	m.hasOperator = false
}

// replaceNode exchanges a machine for one with another name and address.
func replaceNode(w *world) error {
	if len(w.fleet) >= maxMachines-1 {
		return errSkipped
	}
	return w.maintain(pick(w.members()...), func(m *machine) error {
		err := w.drainAndStop(m, func(p *process) {
			p.terminate()
			m.isRetired = w.canLose(p) && len(w.members()) > 2
		})
		if err != nil {
			return err
		}
		if !m.isRetired {
			m.start()
			return fmt.Errorf("the cluster needs the vote of %s", m)
		}

		w.logf("retire %s", m)
		w.cutOff(m)
		successor := w.addMachine()
		successor.isDirectoryOnly = m.isDirectoryOnly
		w.join(successor)
		w.remove(m)
		return nil
	})
}

// remove repeats "kvtier nodes remove" until it succeeds.
func (w *world) remove(m *machine) {
	w.await("removal", func() error {
		_, err := w.anyProcess().admin.RemoveNode(w.ctx, m.name)
		if errors.Is(err, paging.ErrNotFound) && !w.isListed(m) {
			return nil // the answer to an earlier attempt was lost
		}
		return err
	})
}

func (w *world) removeVanished() {
	for len(w.vanished) > 0 {
		w.logf("remove %s, which has vanished", w.vanished[0])
		w.remove(w.vanished[0])
		w.vanished = w.vanished[1:]
	}
}

// scaleAway stops a server without a drain, as an autoscaler does, and waits for its removal. The server then returns
// after all, at first without a network, and its engines ask for what has been purged meanwhile.
func scaleAway(w *world) error {
	m := pick(w.members()...)
	isRemovable := m.config().RemoveAfterStop > 0 && len(w.members()) > 3
	if !isRemovable || m.hasOperator || !m.process.isServing() {
		return errSkipped
	}
	m.hasOperator = true
	defer func() { m.hasOperator = false }()

	q := pick(w.namespaces...).newPrompt(turnBlocks)
	if err := m.process.save(q, 0, q.blocks, true /* isLocal */); err != nil {
		return err
	}
	began := time.Now()
	restart := w.inject(terminateFault, m)
	if restart == nil {
		return errSkipped
	}
	if err := w.checkRemoved(m, began); err != nil {
		restart()
		return err
	}

	// The purge may have to wait for this node, if another fault makes its vote necessary again.
	var purging sync.WaitGroup
	defer purging.Wait()
	purging.Go(func() { w.purge(q.ns.Tenant) })
	time.Sleep(5 * time.Second)

	reconnect := w.inject(isolateFault, m)
	restart()
	w.count("operation load", m.process.load(q, q.blocks))
	reconnect()
	w.await("ready", m.checkReady)
	w.count("operation load", m.process.load(q, q.blocks))
	return nil
}

// isListed reports whether "kvtier nodes" may still show m on some node.
func (w *world) isListed(m *machine) bool {
	return slices.ContainsFunc(w.serving(), func(p *process) bool {
		nodes, err := p.admin.Nodes(w.ctx)
		return err != nil ||
			slices.ContainsFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return n.GetName() == m.name })
	})
}
