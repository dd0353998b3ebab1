//go:build simulation

package simulation

const randomScenario = "random"

var scenarios = map[string]func(*world){
	randomScenario: runRandom,
}
