package placement

import "strconv"

// loadText describes how far a node is above or below its share.
func loadText(load float64) string {
	switch percent := int64(load*100 + 0.5); {
	case load < 0:
		return strconv.FormatInt(-int64(load*100-0.5), 10) + " % below its share"
	case percent == 0:
		return "at its share"
	default:
		return strconv.FormatInt(percent, 10) + " % above its share"
	}
}
