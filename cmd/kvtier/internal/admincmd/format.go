package admincmd

import (
	"encoding/base64"
	"encoding/hex"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
)

// enumName returns the last word of an enum value in lower case, such as "ram" for TIER_RAM.
func enumName(e protoreflect.Enum) string {
	value := e.Descriptor().Values().ByNumber(e.Number())
	if value == nil {
		return "unknown"
	}
	name := string(value.Name())
	return strings.ToLower(name[strings.LastIndex(name, "_")+1:])
}

// shortHex formats the start of an ID with at most the given number of digits.
func shortHex(id []byte, digits int) string { return hex.EncodeToString(id[:min(len(id), digits/2)]) }

// hexArgument converts an ID that was copied from JSON output, where it is in base64, to hex. It
// returns any other text unchanged. IDs have 16 or 32 bytes, so their base64 form is always padded.
func hexArgument(text string) string {
	// Base64 may contain slashes, so only the padding shows where NAMESPACE/HASH divides.
	if namespace, hash, ok := strings.Cut(text, "=/"); ok {
		return hexArgument(namespace+"=") + "/" + hexArgument(hash)
	}

	id, err := base64.StdEncoding.DecodeString(text)
	if err != nil || (len(id) != 16 && len(id) != 32) {
		return text
	}
	return hex.EncodeToString(id)
}

// formatDuration formats a duration, rounded to whole seconds.
func formatDuration(d *durationpb.Duration) string { return d.AsDuration().Round(time.Second).String() }

// formatSince formats the time since t, rounded to whole seconds.
func formatSince(t time.Time) string { return time.Since(t).Round(time.Second).String() }

// formatEstimate formats an estimated duration.
func formatEstimate(d *durationpb.Duration) string {
	if d.AsDuration() < time.Second {
		return "less than a second"
	}
	return "about " + formatDuration(d)
}

// formatUnixMillis formats a time from the directory.
func formatUnixMillis(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }
