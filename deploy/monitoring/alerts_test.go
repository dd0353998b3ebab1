package monitoring

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestEveryAlertHasRunbookAndTest(t *testing.T) {
	runbooks, tests := readFile(t, "../../docs/runbooks/alerts.md"), readFile(t, "alerts_test.yaml")
	rules := strings.Split(readFile(t, "alerts.yaml"), "- alert: ")[1:]
	if sections := strings.Count(runbooks, "\n## "); len(rules) == 0 || sections != len(rules) {
		t.Errorf("%d alerts have %d runbook sections", len(rules), sections)
	}

	for _, rule := range rules {
		name, _, _ := strings.Cut(rule, "\n")
		if link := "/docs/runbooks/alerts.md#" + strings.ToLower(name) + "\n"; !strings.Contains(rule, link) {
			t.Errorf("%s does not link to %s", name, link)
		}
		if !strings.Contains(runbooks, "\n## "+name+"\n") {
			t.Errorf("%s has no runbook section", name)
		}
		if !strings.Contains(tests, "- alertname: "+name+"\n") {
			t.Errorf("%s has no test", name)
		}
	}
}

// An alert on a metric that does not exist never fires, and its promtool test would still pass.
func TestOnlyExistingMetricsAreUsed(t *testing.T) {
	reference := readFile(t, "../../docs/reference/metrics.md")
	metric := regexp.MustCompile(`\b(kvtier_\w+?)(?:_bucket|_count)?\b`)
	for _, file := range []string{"alerts.yaml", "dashboard.json", "../../docs/guides/monitoring.md"} {
		for _, match := range metric.FindAllStringSubmatch(readFile(t, file), -1) {
			if !strings.Contains(reference, "| `"+match[1]+"` |") {
				t.Errorf("%s uses the unknown metric %s", file, match[0])
			}
		}
	}
}
