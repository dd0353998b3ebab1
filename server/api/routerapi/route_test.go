package routerapi

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

func TestEngineURLValidation(t *testing.T) {
	for want, urls := range map[error][]string{
		nil: {"http://10.0.0.1:8000", "https://vllm-0.serving.svc", "http://[::1]:65535"},
		paging.ErrInvalid: {
			"", "10.0.0.1:8000", "file://a", "http://", "http://a/v1", "http://a?b", "http://a#b", "http://user@a",
			"http://a\n", "http://a\r\nX: y", "http://unix:/run/a.sock", "http://a:0", "http://a:65536",
			"http://0.0.0.0:8000", "http://[::]", "http://169.254.169.254", "http://[::ffff:169.254.169.254]",
			"http://kvtier_nodes", "http://" + strings.Repeat("a", 254),
		},
	} {
		for _, url := range urls {
			if err := ValidateInstance(&instance{Id: "i", Model: "m", Url: url}); !errors.Is(err, want) {
				t.Errorf("%q: got %v, want %v", url, err, want)
			}
		}
	}
}

// New sessions spread over all engines, and each keeps its engine once that engine's node owns it.
func TestSessionKeepsItsFirstEngine(t *testing.T) {
	byNode := map[ids.NodeID][]*instance{
		{1}: {{Url: "http://a"}, {Url: "http://b"}, {Endpoint: "tcp://events-only"}},
		{2}: {{Url: "http://c"}, {Url: "http://d"}, {Url: "http://adapter", Lora: "l"}},
	}

	sessions := map[string]int{}
	for i := range 100 {
		node, first := chooseEngine(byNode, fmt.Sprint(i))
		sessions[first.GetUrl()]++
		if _, next := chooseEngine(map[ids.NodeID][]*instance{node: byNode[node]}, fmt.Sprint(i)); next != first {
			t.Errorf("session %d moved from %v to %v", i, first, next)
		}
	}
	if len(sessions) != 4 {
		t.Errorf("sessions by engine: got %v, want all 4 eligible engines used", sessions)
	}
}
