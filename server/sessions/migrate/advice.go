package migrate

import "time"

// Rates are the inputs to Advise. 0 means unknown.
type Rates struct {
	// PrefillTokensPerSecond is the rate that the engine reported for the namespace.
	PrefillTokensPerSecond float64
	// BytesPerSecond is the link's bandwidth or the rate limit, whichever is lower.
	BytesPerSecond float64
}

// Advice compares copying a session with recomputing it. Unknown times are 0.
type Advice struct {
	Copy      time.Duration
	Recompute time.Duration
	// RecomputeIsCheaper reports that recomputing is faster. It ignores the cost of the GPU time.
	RecomputeIsCheaper bool
}

// Advise estimates both options for the bytes and tokens that the target is missing.
func Advise(bytes, tokens int64, r Rates) (a Advice) {
	a.Copy = durationAtRate(bytes, r.BytesPerSecond)
	a.Recompute = durationAtRate(tokens, r.PrefillTokensPerSecond)
	a.RecomputeIsCheaper = bytes > 0 && r.BytesPerSecond > 0 && r.PrefillTokensPerSecond > 0 && a.Recompute < a.Copy
	return a
}

// durationAtRate returns amount/perSecond, capped at a year to avoid overflow.
func durationAtRate(amount int64, perSecond float64) time.Duration {
	if perSecond <= 0 || amount <= 0 {
		return 0
	}
	const limit = float64(365 * 24 * time.Hour)
	return time.Duration(min(float64(amount)/perSecond*float64(time.Second), limit))
}
