package harness

import (
	"errors"
	"sync"
)

// Parallel calls do for each i in [0, n), giving each worker a contiguous range. A worker stops at
// its first error.
func Parallel(workers, n int, do func(worker, i int) error) error {
	errs := make([]error, workers)
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() {
			for i := w * n / workers; i < (w+1)*n/workers && errs[w] == nil; i++ {
				errs[w] = do(w, i)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}
