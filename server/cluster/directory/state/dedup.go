package state

// RequestID identifies a command across retries.
type RequestID [16]byte

// toRequestID converts a request ID from its wire form. ok is false if the length is wrong.
func toRequestID(b []byte) (id RequestID, ok bool) {
	return id, copy(id[:], b) == len(id) && len(b) == len(id)
}

// dedupTable holds the results of the last maxRequests commands, so that a retry is applied only
// once.
type dedupTable struct {
	results map[RequestID]Result
	ring    []request // once full, next indexes the oldest entry
	next    int
}

// request is an applied command's ID and result.
type request struct {
	id     RequestID
	result Result
}

// add records a result, evicting the oldest one if the table is full.
func (t *dedupTable) add(id RequestID, r Result) {
	if len(t.ring) < maxRequests {
		t.ring = append(t.ring, request{id, r})
	} else {
		delete(t.results, t.ring[t.next].id)
		t.ring[t.next] = request{id, r}
		t.next = (t.next + 1) % maxRequests
	}
	t.results[id] = r
}

// all returns a copy of the requests, oldest first.
func (t *dedupTable) all() []request {
	return append(append(make([]request, 0, len(t.ring)), t.ring[t.next:]...), t.ring[:t.next]...)
}
