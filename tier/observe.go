package tier

import "github.com/kvtier/kvtier/paging"

// PromptObserver receives the block hashes of a Lookup or of a prefix Fetch, at least one. It runs on
// the caller's goroutine without the lock, and must neither block nor retain hashes.
type PromptObserver func(id paging.NamespaceID, ns *paging.Namespace, hashes []paging.BlockHash)

// ObservePrompts installs an observer until stop is called. It returns false if there is one already.
func (h *Hierarchy) ObservePrompts(observe PromptObserver) (stop func(), ok bool) {
	return func() { h.observer.CompareAndSwap(&observe, nil) }, h.observer.CompareAndSwap(nil, &observe)
}

func (h *Hierarchy) observePrompt(req *FetchRequest) {
	observe := h.observer.Load()
	if observe == nil || req.Mode != ModePrefix || len(req.Hashes) == 0 {
		return
	}
	if ns, ok := h.Namespace(req.Namespace); ok {
		(*observe)(req.Namespace, ns, req.Hashes)
	}
}
