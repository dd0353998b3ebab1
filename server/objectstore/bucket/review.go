package bucket

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/units"
)

// This file finds the settings of a store that work against kvtier.

// Needs describes how a bucket is going to be used.
type Needs struct {
	Permanent []string // prefixes of the names of objects that must never expire
	Bytes     int64    // the size limit
	IsEmpty   bool     // none of that is in use yet
}

// Concern is a harmful setting, or one that could not be read.
type Concern struct {
	Problem, Fix string
	IsFatal      bool // the store does not work, or will stop working
}

func (b *s3Bucket) OldVersions(ctx context.Context) *Concern {
	const expire = "expire noncurrent versions with a lifecycle rule, or use a bucket without versioning"
	out, err := call(ctx, b, b.client.api.GetBucketVersioning, &s3.GetBucketVersioningInput{Bucket: &b.bucket})
	if r := replyOf(err); r.status != 0 {
		err = r // without the advice for other requests
	}

	switch {
	case err != nil:
		return &Concern{
			Problem: fmt.Sprintf("cannot tell whether the bucket keeps old versions of purged pages (%v)", err),
			Fix:     "allow s3:GetBucketVersioning, or make sure that versioning is off",
		}
	case out.Status == types.BucketVersioningStatusEnabled:
		return &Concern{
			Problem: "versioning is enabled, so old versions keep purged pages and exceed the size limit",
			Fix:     expire,
		}
	case out.Status == types.BucketVersioningStatusSuspended:
		return &Concern{Problem: "versioning is suspended, but old versions may still hold purged pages", Fix: expire}
	}
	return nil
}

func (b *s3Bucket) Review(ctx context.Context, needs Needs) (concerns []Concern) {
	api := b.client.api
	add := func(problem, fix string) { concerns = append(concerns, Concern{Problem: problem, Fix: fix}) }

	// A store that lacks a feature, or a bucket that does not use it, answers with an error too.
	var unread, permissions []string
	exists := func(err error, setting, permission string) bool {
		r := replyOf(err)
		if err != nil && !r.isUnsupported() && r.status != http.StatusNotFound && r.status != http.StatusBadRequest {
			unread, permissions = append(unread, setting), append(permissions, permission)
		}
		return err == nil
	}

	lock, err := call(ctx, b, api.GetObjectLockConfiguration, &s3.GetObjectLockConfigurationInput{Bucket: &b.bucket})
	if exists(err, "Object Lock", "s3:GetBucketObjectLockConfiguration") && lock.ObjectLockConfiguration != nil &&
		lock.ObjectLockConfiguration.ObjectLockEnabled == types.ObjectLockEnabledEnabled {
		add("Object Lock is enabled, so nobody can erase pages under retention", "use a bucket without Object Lock")
	}

	lifecycle, err := call(ctx, b, api.GetBucketLifecycleConfiguration,
		&s3.GetBucketLifecycleConfigurationInput{Bucket: &b.bucket})
	if exists(err, "lifecycle rules", "s3:GetLifecycleConfiguration") {
		for _, rule := range lifecycle.Rules {
			concerns = append(concerns, b.reviewLifecycle(rule, needs)...)
		}
	}

	replication, err := call(ctx, b, api.GetBucketReplication, &s3.GetBucketReplicationInput{Bucket: &b.bucket})
	if exists(err, "replication", "s3:GetReplicationConfiguration") && replication.ReplicationConfiguration != nil &&
		slices.ContainsFunc(replication.ReplicationConfiguration.Rules, b.isReplicatedBy) {
		add("replication copies pages to a bucket that no purge reaches", "exclude the prefix from replication")
	}

	// kvtier makes no multipart uploads, so it does not ask for the permission to list them.
	uploads, err := call(ctx, b, api.ListMultipartUploads,
		&s3.ListMultipartUploadsInput{Bucket: &b.bucket, Prefix: &b.prefix})
	if err == nil && len(uploads.Uploads) > 0 {
		add("another program's incomplete multipart uploads take space beyond the size limit", "abort those uploads")
	}

	if b.ignoresRanges.Load() {
		add("the store ignores Range, so each read downloads its pack from the start", "let the proxy pass Range on")
	}
	if len(unread) > 0 {
		add("cannot check "+strings.Join(unread, ", "), "allow "+strings.Join(permissions, ", "))
	}
	return concerns
}

// overlap reports whether some key starts with both prefixes.
func overlap(a, b string) bool { return strings.HasPrefix(a, b) || strings.HasPrefix(b, a) }

// reviewLifecycle judges one rule. kvtier's objects have no tags.
func (b *s3Bucket) reviewLifecycle(rule types.LifecycleRule, needs Needs) (concerns []Concern) {
	filter := types.LifecycleRuleAndOperator{Prefix: rule.Prefix} //nolint:staticcheck // older rules have no filter
	switch f := rule.Filter; {
	case f == nil:
	case f.Tag != nil:
		return nil
	case f.And != nil:
		filter = *f.And
	case filter.Prefix == nil:
		filter.Prefix, filter.ObjectSizeGreaterThan = f.Prefix, f.ObjectSizeGreaterThan
	}
	prefix, id := aws.ToString(filter.Prefix), aws.ToString(rule.ID)
	if rule.Status != types.ExpirationStatusEnabled || len(filter.Tags) > 0 || !overlap(prefix, b.prefix) {
		return nil
	}

	const maxPermanentBytes = 1 << 10
	expires := rule.Expiration != nil && (aws.ToInt32(rule.Expiration.Days) > 0 || rule.Expiration.Date != nil)
	covered := slices.DeleteFunc(
		slices.Clone(needs.Permanent),
		func(p string) bool { return !overlap(prefix, b.prefix+p) },
	)
	if expires && len(covered) > 0 && aws.ToInt64(filter.ObjectSizeGreaterThan) < maxPermanentBytes {
		concerns = append(concerns, Concern{
			Problem: fmt.Sprintf("lifecycle rule %q expires %s, which must stay", id, strings.Join(covered, ", ")),
			Fix:     "let lifecycle rules expire only packs",
			IsFatal: true,
		})
	}

	for _, t := range rule.Transitions {
		class := t.StorageClass
		if class == types.TransitionStorageClassGlacier || class == types.TransitionStorageClassDeepArchive {
			concerns = append(concerns, Concern{
				Problem: fmt.Sprintf("lifecycle rule %q moves objects to %s, where they cannot be read", id, class),
				Fix:     "exclude the prefix from that rule",
			})
		}
	}
	return concerns
}

func (b *s3Bucket) isReplicatedBy(rule types.ReplicationRule) bool {
	prefix, needsTag := rule.Prefix, false //nolint:staticcheck // older rules have no filter
	if f := rule.Filter; f != nil && f.And != nil {
		prefix, needsTag = f.And.Prefix, len(f.And.Tags) > 0
	} else if f != nil {
		prefix, needsTag = f.Prefix, f.Tag != nil
	}
	return rule.Status == types.ReplicationRuleStatusEnabled && !needsTag && overlap(aws.ToString(prefix), b.prefix)
}

// snapshotDirs are where file systems show their snapshots.
var snapshotDirs = []string{".snapshot", ".snapshots", ".snap", ".zfs/snapshot"}

// plainFileSystems take no snapshots.
var plainFileSystems = []int64{
	unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.TMPFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC,
}

func (d *directory) OldVersions(ctx context.Context) *Concern {
	var snapshots string
	var st unix.Statfs_t
	err := d.detach(ctx, func() error {
		snapshots = findSnapshots(d.path)
		return unix.Statfs(d.path, &st)
	})

	const unknown = "cannot tell whether snapshots of the file system keep old versions of purged pages"
	const fix = "exclude the directory from snapshots, or delete them after a purge"
	switch {
	case err != nil:
		return &Concern{Problem: fmt.Sprintf("%s (%v)", unknown, err), Fix: fix}
	case snapshots != "":
		return &Concern{Problem: "the snapshots in " + snapshots + " keep old versions of purged pages", Fix: fix}
	case !slices.Contains(plainFileSystems, st.Type):
		return &Concern{Problem: unknown, Fix: fix}
	}
	return nil
}

// findSnapshots returns a directory with snapshots, in dir or above it on the same file system, or "".
func findSnapshots(dir string) string {
	var first, st unix.Stat_t
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil || unix.Stat(dir, &first) != nil {
		return ""
	}

	for below := ""; dir != below && unix.Stat(dir, &st) == nil && st.Dev == first.Dev; {
		for _, name := range snapshotDirs {
			if entries, _ := os.ReadDir(filepath.Join(dir, name)); len(entries) > 0 {
				return filepath.Join(dir, name)
			}
		}
		below, dir = dir, filepath.Dir(dir)
	}
	return ""
}

func (d *directory) Review(ctx context.Context, needs Needs) []Concern {
	var st unix.Statfs_t
	if err := d.detach(ctx, func() error { return unix.Statfs(d.path, &st) }); err != nil {
		return []Concern{{Problem: fmt.Sprintf("cannot check the free space (%v)", err), Fix: "check the mount"}}
	}

	room := st.Blocks * uint64(st.Frsize)
	if needs.IsEmpty {
		room = st.Bavail * uint64(st.Frsize)
	}
	if st.Blocks == 0 || room >= uint64(needs.Bytes) { // some FUSE file systems report no size
		return nil
	}
	return []Concern{{
		Problem: fmt.Sprintf("the file system has room for %s, so it fills up before the size limit evicts anything",
			units.FormatBytes(int64(room))),
		Fix: "lower object-store-size",
	}}
}
