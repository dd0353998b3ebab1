package state

// RequestID identifies a command across retries.
type RequestID [16]byte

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

type request struct {
	id     RequestID
	result Result
}

func (l *dedupTable) add(id RequestID, r Result) {
	if len(l.ring) < maxRequests {
		l.ring = append(l.ring, request{id, r})
	} else {
		delete(l.results, l.ring[l.next].id)
		l.ring[l.next] = request{id, r}
		l.next = (l.next + 1) % maxRequests
	}
	l.results[id] = r
}

// all returns a copy of the requests, oldest first.
func (l *dedupTable) all() []request {
	return append(append(make([]request, 0, len(l.ring)), l.ring[l.next:]...), l.ring[:l.next]...)
}
