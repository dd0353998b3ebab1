// Package release defines the versions of kvtier's formats and protocols, and the gate that keeps a new one
// unused until the operator finalizes an upgrade.
//
// Each minor release has one Version. A build runs at its own version and at that of the release before
// it, so adjacent releases always have one in common. See docs/reference/compatibility.md and ADR 19.
package release

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/paging"
)

// Version names the formats and protocols of a minor release. The high byte is the major number, and the low
// byte the minor number.
type Version uint16

// The versions. With the first change of a format after a release, set Previous to that release and raise Current,
// in the Python client too.
const (
	First    Version = 0x0006 // the first release that promises compatibility; earlier ones are refused
	Previous Version = 0x0006 // the oldest at which this build can run
	Current  Version = 0x0006
)

// String returns the number of the release, such as "0.6".
func (v Version) String() string { return fmt.Sprintf("%d.%d", v>>8, v&0xff) }

// Skips reports whether the numbers show that there is a release between earlier and v.
func (v Version) Skips(earlier Version) bool { return v > earlier+1 && v&0xff != 0 }

// parseVersion is the inverse of Version.String.
func parseVersion(text string) (_ Version, ok bool) {
	majorText, minorText, _ := strings.Cut(text, ".")
	major, majorErr := strconv.ParseUint(majorText, 10, 8)
	minor, minorErr := strconv.ParseUint(minorText, 10, 8)
	return Version(major<<8 | minor), majorErr == nil && minorErr == nil
}

// Range is an inclusive range of versions. Newest is the release of the program that supports them.
type Range struct{ Oldest, Newest Version }

// Supported returns the versions at which this build can run.
func Supported() Range { return Range{Previous, Current} }

// Negotiate returns the newest version in both ranges.
func (r Range) Negotiate(other Range) (_ Version, ok bool) {
	v := min(r.Newest, other.Newest)
	return v, v >= r.Oldest && v >= other.Oldest && v > 0
}

// Mismatch explains why two programs have no version in common, and which one to upgrade.
func Mismatch(name string, r Range, otherName string, other Range) string {
	if other.Newest < r.Newest {
		return Mismatch(otherName, other, name, r)
	}
	return fmt.Sprintf("%s runs kvtier %v, but %s runs %v and needs %v or later; upgrade %[1]s",
		name, r.Newest, otherName, other.Newest, other.Oldest)
}

// Check returns paging.ErrIncompatible unless a program that supports r can use something that is at version v.
func (r Range) Check(what string, v Version) error {
	switch {
	case v > r.Newest:
		return fmt.Errorf("%s is at version %v, which kvtier %v cannot use; a finalized upgrade cannot be rolled "+
			"back, so run kvtier %[2]v: %[4]w", what, v, r.Newest, paging.ErrIncompatible)
	case v < r.Oldest:
		return fmt.Errorf("%s is at version %v, but kvtier %v needs %v; upgrade one release at a time, and run "+
			"kvtier cluster finalize after each: %w", what, v, r.Newest, r.Oldest, paging.ErrIncompatible)
	}
	return nil
}

// CheckReadable is like Check for stored data, which may have been written at any version since First. For data
// from before First, which no release can convert, the error gives remedy as the fix.
func CheckReadable(what string, v Version, remedy string) error {
	if v < First {
		return fmt.Errorf("%s was written by a release before %v, which kvtier %v cannot read; %s: %w",
			what, First, Current, remedy, paging.ErrIncompatible)
	}
	return Range{First, Current}.Check(what, v)
}

const userAgentPrefix = "kvtier/"

// UserAgent returns the start of a client's gRPC user agent, such as "kvtier/0.6-0.7".
func (r Range) UserAgent() string { return fmt.Sprintf("%s%v-%v", userAgentPrefix, r.Oldest, r.Newest) }

// ParseUserAgent is the inverse of Range.UserAgent. It ignores what gRPC appends.
func ParseUserAgent(text string) (_ Range, ok bool) {
	product, _, _ := strings.Cut(text, " ")
	versions, ok := strings.CutPrefix(product, userAgentPrefix)
	if !ok {
		return Range{}, false
	}

	oldestText, newestText, _ := strings.Cut(versions, "-")
	oldest, oldestOK := parseVersion(oldestText)
	newest, newestOK := parseVersion(newestText)
	return Range{oldest, newest}, oldestOK && newestOK
}
