// Package minheap provides an indexed binary heap for the eviction policies.
package minheap

// Heap is a binary min-heap that reports each key's position, so that any key can be updated or
// removed. Unlike container/heap, it does not allocate per operation.
type Heap[K any] struct {
	Keys  []K
	Less  func(a, b *K) bool   // must be a total order, to keep results deterministic
	Moved func(k *K, slot int) // called whenever a key changes position
}

// Push adds a key.
func (h *Heap[K]) Push(k K) {
	h.Keys = append(h.Keys, k)
	h.Moved(&h.Keys[len(h.Keys)-1], len(h.Keys)-1)
	h.up(len(h.Keys) - 1)
}

// Replace changes the key at a position.
func (h *Heap[K]) Replace(slot int, k K) {
	h.Keys[slot] = k
	h.Moved(&h.Keys[slot], slot)
	h.down(h.up(slot))
}

// Remove deletes the key at a position.
func (h *Heap[K]) Remove(slot int) {
	last := len(h.Keys) - 1
	k := h.Keys[last]
	h.Keys = h.Keys[:last]
	if slot < last {
		h.Replace(slot, k)
	}
}

func (h *Heap[K]) swap(i, j int) {
	h.Keys[i], h.Keys[j] = h.Keys[j], h.Keys[i]
	h.Moved(&h.Keys[i], i)
	h.Moved(&h.Keys[j], j)
}

// up moves the key at i towards the root as far as needed, and returns its new position.
func (h *Heap[K]) up(i int) int {
	for i > 0 && h.Less(&h.Keys[i], &h.Keys[(i-1)/2]) {
		h.swap(i, (i-1)/2)
		i = (i - 1) / 2
	}
	return i
}

// down moves the key at i towards the leaves as far as needed.
func (h *Heap[K]) down(i int) {
	for {
		child := 2*i + 1
		if child+1 < len(h.Keys) && h.Less(&h.Keys[child+1], &h.Keys[child]) {
			child++
		}
		if child >= len(h.Keys) || !h.Less(&h.Keys[child], &h.Keys[i]) {
			return
		}
		h.swap(i, child)
		i = child
	}
}
