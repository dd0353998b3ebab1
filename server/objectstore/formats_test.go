package objectstore

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

func TestFrozenFormats(t *testing.T) {
	frozen.JSON(t, "store-epoch", claimRecord{Epoch: 2})
	frozen.JSON(t, "store-epoch after a recovery", claimRecord{Epoch: 2, Lineage: []string{"a", "b"}})
	frozen.Text(t, "owners", fmt.Sprint([]string{
		clusterOwner("c"),
		(&Store{node: Node{ID: ids.NodeID{1, 15: 2}}}).owner(),
		(&Store{node: Node{StableName: "n"}}).owner(),
	}))
	frozen.Text(t, markerName, marker)
	frozen.Text(t, "label at the shared path", fmt.Sprintf("%x", labelOf("/mnt/models#m").marked()))
	frozen.Text(t, fmt.Sprintf(epochFormat, 2, "owner"), epochRecord)

	secret := frozen.ID(9)
	encrypting, err := newKeyring([][]byte{secret[:]})
	noError(t, err)
	for kind, keys := range map[string]keyring{"plain": {}, "encrypted": encrypting} {
		synctest.Test(t, func(t *testing.T) {
			n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: mib}, nil)
			checkFrozenPack(t, n, kind, keys)
			checkFrozenPurge(t, kind, keys)
		})
	}
}

func checkFrozenPack(t *testing.T, n uploadNode, kind string, keys keyring) {
	const pageBytes = 8
	c := n.write("t", 1, 2, pageBytes)
	d := &draft{
		packID: packID{
			scope: scope{tenant: labelOf("t"), model: labelOf("m"), namespace: c.ns},
			epoch: 2, anchor: ids.BlockKey{3, 15: 4}, run: runs.Members{{5}}, previous: ids.BlockKey{6, 15: 7},
			position: 32, parts: paging.PartsOf(0), key: keys.active, salt: salt{1, 23: 2},
		},
		layout: &paging.Layout{Parts: []paging.Part{{PageBytes: pageBytes, BlocksPerPage: 1}}},
		hashes: c.hashes,
	}
	aead, err := keys.cipherFor(d.key, d.salt, d.name())
	noError(t, err)
	data, err := n.encode(t.Context(), d, aead)
	noError(t, err)
	frozen.Bytes(t, kind+" pack", data)

	second := wantedPage{offset: int64(len(data) / 2), trailer: d.trailerBytes()}
	second.Dst = make([]byte, pageBytes)
	sum, tag, err := second.readFrom(bytes.NewReader(data[second.offset:]), aead)
	frozen.Decoded(t, d.tag(c.hashes[1], 0, second.offset, sum), tag, err)

	// A pack with several parts, after a purge.
	d.generation, d.parts = 9, paging.PartMask(3)
	d.layout.Parts = append(d.layout.Parts, paging.Part{PageBytes: 100, BlocksPerPage: 2})
	offsets, size := d.offsets(d.layout)
	frozen.Text(t, kind+" offsets", fmt.Sprint(offsets[0][:2], offsets[1][:2], size))
	frozen.Text(t, "tag", fmt.Sprintf("%x", d.tag(c.hashes[1], 1, 2, 3)))
	aged := d.packID
	aged.age = packAge{1_800_000_000, 3600}
	for what, id := range map[string]packID{" pack name": d.packID, " aged pack name": aged} {
		d.packID = id
		frozen.Text(t, kind+what, d.name())
		if id, ok := parsePackName(d.name()); !ok || id != d.packID {
			t.Errorf("the name is read as %+v, %v", id, ok)
		}
	}
}

func checkFrozenPurge(t *testing.T, kind string, keys keyring) {
	dir := t.TempDir()
	b, err := bucket.Open("file://" + dir)
	noError(t, err)
	log := purgeLog{bucket: b, records: map[string]paging.Purge{}}
	p := paging.Purge{Selector: paging.Selector{Tenant: "t", Model: "m", Namespace: frozen.ID(1)}, Generation: 7}
	noError(t, log.write(t.Context(), keys, 2, p))

	// The name has the hash of the plaintext.
	entries, err := os.ReadDir(filepath.Join(dir, purgesDir))
	noError(t, err)
	name := purgesDir + entries[0].Name()
	frozen.Text(t, "purge name", name)

	// The salt is random, so the reader must accept both this record and the recorded one.
	fresh, err := readRecord(t.Context(), b, name)
	noError(t, err)
	for _, stored := range []string{string(fresh), frozen.Sample(t, kind+" purge", string(fresh))} {
		noError(t, b.Put(t.Context(), name, []byte(stored)))
		clear(log.records)
		got, err := log.read(t.Context(), keys, name)
		frozen.Decoded(t, p, got, err)
	}
}
