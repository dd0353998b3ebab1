package discovery

import (
	"testing"

	"github.com/kvtier/kvtier/server/cluster/peer"
)

func TestNewNodeJoinsTheLatestRecovery(t *testing.T) {
	const original = "11111111-ffff-4111-8111-111111111111" // its generation wraps around
	const unrelated = "11111111-fff0-4111-8111-222222222222"
	recovered, rival := SuccessorID(original), SuccessorID(original)
	recoveredTwice := SuccessorID(recovered)

	for name, test := range map[string]struct {
		clusters []string
		want     string // empty if the node must join none
	}{
		"old servers first": {[]string{original, original, recovered}, recovered},
		"old server last":   {[]string{recovered, original}, recovered},
		"two recoveries":    {[]string{original, recoveredTwice, recovered}, recoveredTwice},
		"rival recoveries":  {[]string{original, recovered, rival}, ""},
		"another cluster":   {[]string{original, recovered, unrelated}, ""},
	} {
		var survey Survey
		for _, cluster := range test.clusters {
			survey.Members = append(survey.Members, Node{Introduction: peer.Introduction{Cluster: cluster}})
		}
		if seed, err := survey.Seed(); seed.Cluster != test.want || (err != nil) != (test.want == "") {
			t.Errorf("%s: got %q, %v; want %q", name, seed.Cluster, err, test.want)
		}
	}
}

func TestMistakenRecoveryGetsNoNewNodes(t *testing.T) {
	working := peer.Introduction{Cluster: "11111111-ffff-4111-8111-111111111111", HasLeader: true}
	fork := peer.Introduction{Cluster: SuccessorID(working.Cluster), HasLeader: true}
	survey := Survey{Members: []Node{{Introduction: working}, {Introduction: fork}}}
	if seed, err := survey.Seed(); err == nil {
		t.Errorf("the node would join %s", seed.Cluster)
	}
}
