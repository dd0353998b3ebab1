// Command llmd is llm-d's endpoint picker with one more plug-in, kvtier-filter, which keeps requests
// away from draining nodes and sends a pinned session to its owner. It is a module of its own, so that
// kvtier does not depend on llm-d or Kubernetes.
package main

import (
	"os"

	ctrl "sigs.k8s.io/controller-runtime"

	"github.com/llm-d/llm-d-router/cmd/epp/runner"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
)

func main() {
	plugin.Register(filterType, plugin.StabilityBeta, newFilter)
	if runner.NewRunner().Run(ctrl.SetupSignalHandler()) != nil {
		os.Exit(1) // the runner has logged the error
	}
}
