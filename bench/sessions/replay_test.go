//go:build e2e

package sessions

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const (
	// minRequestGap lets the directory list one request's blocks before the next request, which may need them.
	minRequestGap = 30 * time.Millisecond

	// A conversation is active at an event if it has sent a request within activeTime before.
	activeTime = 2 * time.Minute
)

// result holds the counts of one window.
type result struct {
	Requests      int `json:"requests"`
	PrefillTokens int `json:"prefill_tokens"`
	MinimumTokens int `json:"minimum_tokens"` // the prefill with one unlimited cache

	// RequestsByServer counts from the end of the event.
	RequestsByServer []int `json:"requests_by_server"`

	// Returned counts the active conversations that have sent a request after the event. RecomputedBlocks is what they
	// have computed again from the start of the event, up to and including that request.
	Returned         int `json:"returned"`
	RecomputedBlocks int `json:"recomputed_blocks"`

	SavedPages   int64 `json:"saved_pages"`
	WrittenPages int64 `json:"written_pages"`
	PeerPages    int64 `json:"peer_pages"` // for hits, spills and plans

	MovedSessions   uint64 `json:"moved_sessions"`
	SessionFailures int64  `json:"session_failures"` // requests whose session was not updated, also in the warm-up
}

// outcome is how a request was served.
type outcome struct {
	request
	server   int
	computed int // blocks
}

// replay is one run of a scenario.
type replay struct {
	scenario scenario
	handling handling
	fleet    *fleet
	zero     time.Time // the start of the window
	sent     int
}

// run replays a workload on a new cluster.
func (s scenario) run(t *testing.T, h handling, w workload, scale size) (r result) {
	t.Helper()
	nodes, diskMiB := servers, int64(0)
	if s.hasSpare {
		nodes++
	}
	if s.hasLargeDisks {
		diskMiB = diskPerRAM * scale.RAMMiB
	}

	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, nodes, scale, diskMiB)
		if s.hasSpare {
			f.Nodes[servers].stop()
		}
		p := &replay{scenario: s, handling: h, fleet: f, zero: time.Now().Add(-w.warmUp[0].at)}
		p.send(w.warmUp)
		time.Sleep(time.Until(p.zero))

		before := f.counters()
		r = summarize(w, p.sendDuringEvent(w.window), s.lasts, nodes)
		after := f.counters()

		r.SavedPages = after.saved - before.saved
		r.WrittenPages = after.written - before.written
		r.PeerPages = after.fromPeers - before.fromPeers
		r.MovedSessions, r.SessionFailures = f.movedSessions, f.sessionFailures.Load()
	})
	return r
}

// sendDuringEvent sends requests while the scenario's event runs.
func (p *replay) sendDuringEvent(requests []request) (outcomes []outcome) {
	var client sync.WaitGroup
	client.Go(func() { outcomes = p.send(requests) })
	defer client.Wait() // also if the event ends the test

	if p.scenario.event != nil {
		p.scenario.event(p.fleet, p.handling)
		if took := time.Since(p.zero); took > p.scenario.lasts {
			p.fleet.T.Errorf("the event took %v of fake time, but the counts assume at most %v", took, p.scenario.lasts)
		}
	}
	client.Wait()
	return outcomes
}

// send serves requests one after the other, at their times. It stops at the first error.
func (p *replay) send(requests []request) (outcomes []outcome) {
	for _, r := range requests {
		time.Sleep(max(time.Until(p.zero.Add(r.at)), minRequestGap))
		served, err := p.serve(r)
		if err != nil {
			p.fleet.T.Errorf("the request at %v: %v", r.at, err)
			break
		}
		outcomes = append(outcomes, served)
	}
	return outcomes
}

func (p *replay) serve(r request) (outcome, error) {
	p.fleet.turn <- struct{}{}
	defer func() { <-p.fleet.turn }()

	name := fmt.Sprint("conversation-", r.conversation)
	target, err := p.chooseServer(r, name)
	if err != nil {
		return outcome{}, err
	}
	p.sent++

	session := ""
	if p.handling.opensSessions {
		session = name
	}
	computed, err := target.engine.serve(r.hashes, session)
	return outcome{request: r, server: target.Index, computed: computed}, err
}

func (p *replay) chooseServer(r request, name string) (*server, error) {
	switch {
	case p.scenario.isRoundRobin:
		return p.fleet.Nodes[p.sent%servers], nil
	case p.scenario.isSkewed && r.at < 0 && r.conversation%2 == 0:
		return p.fleet.Nodes[0], nil
	default:
		return p.fleet.route(name)
	}
}

// summarize counts the outcomes of a window. It goes by the times of the trace, so all handlings of an event count the
// same requests.
func summarize(w workload, outcomes []outcome, eventEnd time.Duration, nodes int) result {
	// active has the conversations that have not returned yet, and what each has recomputed.
	active := map[int]int{}
	for _, r := range w.warmUp {
		if r.at >= -activeTime {
			active[r.conversation] = 0
		}
	}

	r := result{Requests: len(outcomes), RequestsByServer: make([]int, nodes)}
	for _, o := range outcomes {
		r.PrefillTokens += o.computed*blockTokens + o.tailTokens
		r.MinimumTokens += o.newBlocks*blockTokens + o.tailTokens

		_, isActive := active[o.conversation]
		if isActive {
			active[o.conversation] += o.computed - o.newBlocks
		}
		if o.at < eventEnd {
			continue
		}

		r.RequestsByServer[o.server]++
		if isActive {
			r.Returned++
			r.RecomputedBlocks += active[o.conversation]
			delete(active, o.conversation)
		}
	}
	return r
}
