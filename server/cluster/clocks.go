package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// maxClockOffset is how far the wall clocks of two nodes may differ before that is reported.
const maxClockOffset = time.Minute

// ClockReport names the live peers whose wall clocks are over a minute from this node's, or returns "" if there are
// none. isOutlier means that most peers are among them, so that this node's clock is probably the wrong one.
func (n *Node) ClockReport() (report string, isOutlier bool) {
	n.links.mu.Lock()
	defer n.links.mu.Unlock()

	var measured int
	var differing []string
	for _, l := range n.links.links {
		if !l.peer.alive || l.clockOffset == nil {
			continue
		}
		measured++
		if offset := l.clockOffset.Round(time.Second); offset > maxClockOffset {
			differing = append(differing, fmt.Sprintf("%v behind %s", offset, l.peer.Name))
		} else if offset < -maxClockOffset {
			differing = append(differing, fmt.Sprintf("%v ahead of %s", -offset, l.peer.Name))
		}
	}
	if len(differing) == 0 {
		return "", false
	}

	slices.Sort(differing)
	return "clock: this node is " + strings.Join(differing, ", ") + "; synchronize the clocks with NTP, " +
		"because the maximum age depends on them", 2*len(differing) > measured
}
