package report

import "sync"

// Progress receives progress updates. Calls are serialized. A nil Progress disables reporting.
type Progress func(done, total int64)

// Stepper returns a function that advances p by one step. The function is safe for concurrent use.
func Stepper(p Progress, total int64) func() {
	var mu sync.Mutex
	var done int64
	return func() {
		mu.Lock()
		defer mu.Unlock()
		done++
		if p != nil {
			p(done, total)
		}
	}
}
