package directory

import (
	"bytes"
	"log/slog"
	"sync"
	"time"

	"github.com/kvtier/kvtier/server/internal/loglimit"
)

// repeatLogInterval throttles repeated lines. Raft logs an unreachable replica several times per
// second.
const repeatLogInterval = 30 * time.Second

// logWriter forwards Raft's log to slog, throttled per message and peer. It is safe for concurrent
// use.
type logWriter struct {
	log *slog.Logger

	mu      sync.Mutex
	limiter loglimit.Limiter
}

func newLogWriter(log *slog.Logger) *logWriter {
	return &logWriter{log: log, limiter: loglimit.Limiter{Interval: repeatLogInterval}}
}

// Write implements io.Writer. Each call is one line.
func (w *logWriter) Write(line []byte) (int, error) {
	w.mu.Lock()
	suppressed, allowed := w.limiter.Allow(throttleKey(line), time.Now())
	w.mu.Unlock()
	if allowed {
		w.log.Warn("raft", "line", string(bytes.TrimSpace(line)), "suppressed", suppressed)
	}
	return len(line), nil
}

// throttleKey returns the key by which a line is throttled: its message and its peer.
func throttleKey(line []byte) string {
	// A line has the form "message: key=value ...". The message ends at the last colon before the
	// first "=".
	text, _, _ := bytes.Cut(line, []byte("="))
	if i := bytes.LastIndexByte(text, ':'); i >= 0 {
		text = text[:i]
	}

	_, peer, hasPeer := bytes.Cut(line, []byte("peer="))
	if !hasPeer {
		return string(text)
	}
	if i := bytes.IndexAny(peer, " \n"); i >= 0 {
		peer = peer[:i]
	}
	return string(text) + " " + string(peer)
}
