package tier

import "github.com/kvtier/kvtier/paging"

// PromptObserver receives the block hashes of each Lookup and prefix Fetch. hashes is never empty.
// It runs on the caller's goroutine without the lock, and must neither block nor retain hashes.
type PromptObserver func(id paging.NamespaceID, ns *paging.Namespace, hashes []paging.BlockHash)

// ObservePrompts installs an observer until stop is called. It returns false if there is one already.
func (h *Hierarchy) ObservePrompts(observe PromptObserver) (stop func(), ok bool) {
	stop = func() { h.observer.CompareAndSwap(&observe, nil) }
	return stop, h.observer.CompareAndSwap(nil, &observe)
}

// observePrompt passes the hashes of a prefix request to the observer, if there is one.
func (h *Hierarchy) observePrompt(req *FetchRequest) {
	observe := h.observer.Load()
	if observe == nil || req.Mode != ModePrefix || len(req.Hashes) == 0 {
		return
	}
	if ns, ok := h.Namespace(req.Namespace); ok {
		(*observe)(req.Namespace, ns, req.Hashes)
	}
}
