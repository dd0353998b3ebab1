package harness

import (
	"errors"
	"sync"
)

// Parallel runs do for 0 to n-1 on so many goroutines, each taking a run of
// consecutive numbers, and waits for all.
func Parallel(workers, n int, do func(worker, i int) error) error {
	errs := make([]error, workers)
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() { // owner: parallel; ends with its share
			for i := w * n / workers; i < (w+1)*n/workers && errs[w] == nil; i++ {
				errs[w] = do(w, i)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}
