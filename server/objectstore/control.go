package objectstore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zeebo/blake3"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// This file reads and writes the marker, the epochs and the purges. None
// of them is ever deleted, and the name of each determines its content before encryption.

const (
	markerName = "kvtier.json"
	marker     = `{"description":"KV cache of kvtier; see its docs/reference/formats.md","format":6}` + "\n"

	epochsDir   = "epochs/"
	epochFormat = epochsDir + "%d-%s" // epoch, owner
	epochRecord = `{"format":6}` + "\n"
	purgesDir   = "purges/"
	purgeFormat = purgesDir + "%d-%d-%x" // generation, epoch, hash of the content

	maxRecordBytes = 16 << 10

	// maxClockLead is how far ahead the clock of a purge's writer may have been.
	maxClockLead = 24 * time.Hour
)

// epochName matches the objects that start an epoch, but no unfinished upload or foreign object.
var epochName = regexp.MustCompile(`^` + epochsDir + `[1-9][0-9]*-(cluster|node)-[0-9a-z-]+$`)

// purgeObjectName matches the records of purges, and captures their generation.
var purgeObjectName = regexp.MustCompile(`^` + purgesDir + `([0-9]+)-[0-9]+-[0-9a-f]{32}$`)

// errNotWriter means that the prefix belongs to someone else, or has gone missing.
var errNotWriter = errors.New("this node neither reads nor writes it")

// readRecord returns the content of a small object.
func readRecord(ctx context.Context, b bucket.Bucket, name string) (content []byte, err error) {
	defer watchRead(b)()
	err = bucket.Retry(ctx, bucket.AttemptTimeout, func(ctx context.Context) error {
		r, err := b.Get(ctx, name, 0, 0)
		if err != nil {
			return err
		}
		defer r.Close()
		content, err = io.ReadAll(io.LimitReader(r, maxRecordBytes))
		return err
	})
	return content, err
}

// claimRecord is the content of Config.ClaimFile.
type claimRecord struct {
	Epoch uint32 `json:"epoch"`

	// Lineage is set from a quorum recovery until the node next reads the epochs. It lists the owner's names,
	// oldest first: there are more than two if the recovery was repeated meanwhile.
	Lineage []string `json:"lineage,omitempty"`
}

// readClaim returns the latest epoch that this node knows its cluster to have used, or 0.
func readClaim(file string) (uint32, error) {
	r, err := readClaimRecord(file)
	return r.Epoch, err
}

func readClaimRecord(file string) (r claimRecord, _ error) {
	if err := atomicfile.ReadJSON(file, &r); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return r, fmt.Errorf("%w; make sure that the right store is in place, and remove the file", err)
	}
	return r, nil
}

// Check reports whether a prefix is empty. It fails unless the prefix is empty or kvtier's, and fits the
// arguments, which are those of Config. It writes nothing.
func Check(ctx context.Context, b bucket.Bucket, epoch uint32, claimFile string) (isEmpty bool, _ error) {
	claimed, err := readClaim(claimFile)
	if err != nil {
		return false, err
	}
	latest, _, err := inspect(ctx, b, epoch, claimed)
	return latest == 0, err
}

// inspect is like latestEpoch, but fails if the prefix is foreign, or is not the one that the node expects. An
// unmounted or replaced store looks like a new one, and a purge would seem to succeed there.
func inspect(ctx context.Context, b bucket.Bucket, wanted, claimed uint32) (latest uint32, owners []string, _ error) {
	isMarked, err := checkMarker(ctx, b, claimed > 0)
	if isMarked {
		latest, owners, err = latestEpoch(ctx, b)
	}

	switch {
	case err != nil:
	case latest < claimed && wanted <= claimed:
		err = missingEpochError(claimed)
	case latest == 0 && claimed == 0 && wanted > 1:
		err = fmt.Errorf("the prefix has no epoch to take over, so %w; mount or restore the store or, "+
			"if it is new, set object-store-epoch to 1", errNotWriter)
	}
	return latest, owners, err
}

func missingEpochError(epoch uint32) error {
	return fmt.Errorf("the prefix lacks this cluster's epoch %d, so %w; mount or restore the store or, "+
		"if it was emptied or replaced on purpose, set object-store-epoch to %d", epoch, errNotWriter, epoch+1)
}

// checkMarker reports whether the prefix has the marker, and fails if it has other objects instead. With
// wasUsed, it ignores kvtier's directories, where writes may have landed after the prefix was emptied.
func checkMarker(ctx context.Context, b bucket.Bucket, wasUsed bool) (isMarked bool, _ error) {
	var found string
	content, err := readRecord(ctx, b, markerName)
	if errors.Is(err, paging.ErrNotFound) {
		err = b.List(ctx, "", func(o bucket.Object) bool {
			name, _ := bucket.CutUploadSuffix(o.Name)
			dir, _, _ := strings.Cut(name, "/")
			isLeftover := wasUsed && slices.Contains([]string{packsDir, purgesDir, epochsDir}, dir+"/")
			if name != markerName && !isLeftover && !strings.Contains(name, probeDir) {
				found = o.Name
			}
			return found == ""
		})
		if err != nil {
			return false, err
		}

		// Another node may have written the marker, and then what was found.
		content, err = readRecord(ctx, b, markerName)
	}

	switch {
	case errors.Is(err, paging.ErrNotFound) && found == "":
		return false, nil
	case errors.Is(err, paging.ErrNotFound):
		return false, fmt.Errorf("the prefix holds %q but no %s, so %w; choose an empty prefix",
			found, markerName, errNotWriter)
	case err != nil:
		return false, err
	}

	switch _, err := parseEnvelope(content); {
	case errors.Is(err, paging.ErrIncompatible):
		return false, fmt.Errorf("cannot open %s, so %w: %w", markerName, errNotWriter, err)
	case err != nil:
		return false, fmt.Errorf("%s is damaged, so %w; choose an empty prefix",
			markerName, errNotWriter)
	}
	return true, nil
}

// latestEpoch returns the highest epoch that was started, or 0, and who started it.
func latestEpoch(ctx context.Context, b bucket.Bucket) (latest uint32, owners []string, _ error) {
	err := b.List(ctx, epochsDir, func(o bucket.Object) bool {
		var epoch uint32
		var owner string
		_, err := fmt.Sscanf(o.Name, epochFormat, &epoch, &owner)
		switch {
		case err != nil || !epochName.MatchString(o.Name) || epoch < latest:
		case epoch == latest:
			owners = append(owners, owner)
		default:
			latest, owners = epoch, []string{owner}
		}
		return true
	})
	return latest, owners, err
}

// claimEpoch returns the epoch in which owner writes. It starts the configured one if that is above all others.
//
// Two owners that start the same epoch write different objects, and each lists after writing. At least one
// of them therefore sees the conflict at once, and the other at its next call.
func (s *Store) claimEpoch(ctx context.Context, owner string, claimed uint32) (uint32, error) {
	b, wanted := s.cfg.Bucket, s.cfg.Epoch
	latest, owners, err := inspect(ctx, b, wanted, claimed)
	if err == nil {
		err = s.loadKeys(ctx, latest == 0)
	}
	if err == nil && latest == 0 {
		// Otherwise a member that lacks the mount would start a store of its own.
		if leader, known := s.leader(); !known || leader != s.node.ID {
			who := "the leader"
			if known {
				who += ", " + s.node.Cluster.Node().Directory().NodeName(leader) + ","
			}
			return 0, fmt.Errorf("%s has not started epoch %d in the prefix: %w", who, wanted, errNotReady)
		}
		err = s.index.keys().putRecord(ctx, b, markerName, []byte(marker))
	}

	if err == nil && wanted <= latest {
		wanted, err = s.inheritedEpoch(owner, latest, owners)
	}
	if err == nil && wanted > latest {
		if err = b.Put(ctx, fmt.Sprintf(epochFormat, wanted, owner), []byte(epochRecord)); err == nil {
			latest, owners, err = latestEpoch(ctx, b)
		}
	}
	if err == nil && !slices.Equal(owners, []string{owner}) {
		err = fmt.Errorf("epoch %d of the prefix belongs to %q, so %w; to take over, set object-store-epoch to %d",
			latest, owners, errNotWriter, latest+1)
	}
	if err == nil && latest > claimed {
		err = s.saveClaim(latest)
	}
	return latest, err
}

// learnClaim is like readClaim, but also asks the leader, because this node may never have seen the store.
func (s *Store) learnClaim(ctx context.Context) (uint32, error) {
	claimed, err := readClaim(s.cfg.ClaimFile)
	if err != nil || claimed >= s.cfg.Epoch {
		return claimed, err
	}
	if resp, _ := s.askLeader(ctx, &kvtierv1.ReservePackRequest{}); resp.GetEpoch() > claimed { // each poll retries
		return resp.GetEpoch(), s.saveClaim(resp.GetEpoch())
	}
	return claimed, nil
}

func (s *Store) saveClaim(epoch uint32) error {
	if s.cfg.ClaimFile == "" {
		return nil
	}
	return atomicfile.WriteJSON(s.cfg.ClaimFile, claimRecord{Epoch: epoch})
}

// confirmEpoch fails if the store has gone missing since the latest poll.
func (s *Store) confirmEpoch(ctx context.Context) error {
	epoch := s.epoch.Load()
	if epoch == 0 {
		return errNotReady
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, err := readRecord(ctx, s.cfg.Bucket, fmt.Sprintf(epochFormat, epoch, *s.writer.Load()))
	if errors.Is(err, paging.ErrNotFound) {
		return missingEpochError(epoch)
	}
	return err
}

// PersistPurges records the node's purges from a generation on in the bucket, if the node would forget them
// at a restart. It does not wait for a poll, whose listing may take long. s may be nil.
func (s *Store) PersistPurges(ctx context.Context, from uint64) error {
	if s == nil || s.node.StableName == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()

	claimed, err := readClaim(s.cfg.ClaimFile)
	if err != nil {
		return err
	}
	epoch, err := s.claimEpoch(ctx, s.owner(), claimed)
	if err != nil {
		return err
	}

	for _, p := range s.localPurges() {
		if p.Sequence() < from {
			continue
		}
		if err := s.purges.write(ctx, s.index.keys(), epoch, p); err != nil {
			return err
		}
	}

	// The store may have gone missing meanwhile.
	_, err = s.claimEpoch(ctx, s.owner(), epoch)
	return err
}

// purgeRecord is the content of an object in purgesDir.
type purgeRecord struct {
	Format     uint64 `json:"format"`
	Tenant     string `json:"tenant,omitempty"`
	Model      string `json:"model,omitempty"`
	Namespace  []byte `json:"namespace,omitempty"`
	Generation uint64 `json:"generation"`
}

func purgeName(generation uint64, epoch uint32, content []byte) string {
	sum := blake3.Sum256(content)
	return fmt.Sprintf(purgeFormat, generation, epoch, sum[:16])
}

// purgeLog mirrors the purges that the bucket records. Only write is safe for concurrent use.
type purgeLog struct {
	bucket  bucket.Bucket
	records map[string]paging.Purge // by object name
	key     keyID                   // that the records are under
}

// sync records in the bucket those of local that it lacks, and returns all its purges, oldest first.
func (l *purgeLog) sync(
	ctx context.Context,
	keys keyring,
	epoch uint32,
	local paging.PurgeList,
) (paging.PurgeList, error) {
	if l.key != keys.active {
		l.key = keys.active
		clear(l.records)
	}

	listed := map[string]uint64{} // generations
	err := l.bucket.List(ctx, purgesDir, func(o bucket.Object) bool {
		if match := purgeObjectName.FindStringSubmatch(o.Name); match != nil {
			listed[o.Name], _ = strconv.ParseUint(match[1], 10, 64) // the maximum if it is too large
		}
		return true
	})
	if err != nil {
		return nil, err
	}

	// A record that cannot be read may select anything, so only a later purge of everything replaces it.
	var all paging.PurgeList
	var readErr error
	highest := max(uint64(time.Now().Add(maxClockLead).UnixMilli()), local.Latest())
	for name, generation := range listed {
		if generation == 0 || generation > highest {
			readErr = fmt.Errorf("%s has an impossible generation; if this node's clock is right, delete that "+
				"object and repeat any purge that it may stand for: %w", name, paging.ErrCorrupt)
		} else if p, err := l.read(ctx, keys, name); err == nil {
			all = append(all, p)
		} else if errors.Is(err, errNewerFormat) {
			return nil, err
		} else if !local.Includes(paging.Purge{Generation: generation}) {
			readErr = cmp.Or(readErr, err)
		}
	}

	for _, p := range local {
		p = paging.Purge{Selector: p.Selector, Generation: p.Generation} // the bucket's purges have no order
		if all.Includes(p) {
			continue
		}
		if err := l.write(ctx, keys, epoch, p); err != nil {
			return nil, fmt.Errorf("record a purge: %w", err)
		}
		all = append(all, p)
	}

	slices.SortFunc(all, func(a, b paging.Purge) int {
		return cmp.Or(cmp.Compare(a.Generation, b.Generation), cmp.Compare(a.String(), b.String()))
	})
	return all, readErr
}

// read returns the purge in a record. It moves the record to the active key, so that others can be retired.
func (l *purgeLog) read(ctx context.Context, keys keyring, name string) (p paging.Purge, _ error) {
	if p, ok := l.records[name]; ok {
		return p, nil
	}
	stored, err := readRecord(ctx, l.bucket, name)
	if err != nil {
		return p, fmt.Errorf("the store has a purge in %s that is unreadable, so %w: %w", name, errNotWriter, err)
	}

	var generation uint64
	var epoch uint32
	_, _ = fmt.Sscanf(name, purgesDir+"%d-%d", &generation, &epoch) // sync has checked the format

	// A new purge replaces only older records, so it would empty the cache in vain.
	remedy := "replace it with kvtier purge --all"
	if generation > uint64(time.Now().UnixMilli()) {
		remedy = "delete that object, which is dated in the future, and repeat any purge that it may stand for"
	}

	content, key, err := keys.openRecord(name, stored)
	if errors.Is(err, errNewerFormat) {
		return p, fmt.Errorf("cannot open %s in the prefix, so %w: %w", name, errNotWriter, err)
	} else if err != nil {
		return p, fmt.Errorf("cannot open %s: %w; restore it or its key, or %s: %w",
			name, err, remedy, paging.ErrCorrupt)
	}

	var r purgeRecord
	jsonErr := json.Unmarshal(content, &r)
	selector, err := dirstate.DecodeSelector(
		&kvtierv1.NamespaceSelector{Tenant: r.Tenant, Model: r.Model, NamespaceId: r.Namespace})
	if jsonErr != nil || err != nil || purgeName(r.Generation, epoch, content) != name {
		return p, fmt.Errorf("%s is damaged; %s: %w", name, remedy, paging.ErrCorrupt)
	}

	if key != keys.active {
		if err := keys.putRecord(ctx, l.bucket, name, content); err != nil {
			return p, fmt.Errorf("change the key of %s: %w", name, err)
		}
	}

	p = paging.Purge{Selector: selector, Generation: r.Generation}
	l.records[name] = p
	return p, nil
}

func (l *purgeLog) write(ctx context.Context, keys keyring, epoch uint32, p paging.Purge) error {
	r := purgeRecord{Format: formatVersion, Tenant: p.Tenant, Model: p.Model, Generation: p.Generation}
	if p.Namespace != (paging.NamespaceID{}) {
		r.Namespace = p.Namespace[:]
	}
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return keys.putRecord(ctx, l.bucket, purgeName(p.Generation, epoch, content), content)
}
