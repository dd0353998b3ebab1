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

// The versions. Raise Previous and Current with the first change after a release, and in the Python client too.
const (
	First    Version = 0x0001
	Previous Version = 0x0004 // the oldest at which this build can run
	Current  Version = 0x0005
)

// DrainByOffers is the version from which the record of a drain lists the blocks that it has left behind.
const DrainByOffers Version = 0x0003

// BindingStops is the version from which the directory acts on a node's announced stop: it lets no session migrate
// to that node, and records when the node wants to be removed.
const BindingStops Version = 0x0004

// DirectoryOnlyNodes is the version from which a node may announce that it has no RAM for pages.
const DirectoryOnlyNodes Version = 0x0004

// String returns the number of the release, such as "0.1".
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

// CheckReadable is like Check for stored data, which may have been written at any earlier version.
func CheckReadable(what string, v Version) error { return Range{First, Current}.Check(what, v) }

const userAgentPrefix = "kvtier/"

// UserAgent returns the start of a client's gRPC user agent, such as "kvtier/0.1-0.2".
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
