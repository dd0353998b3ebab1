package objectstore

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

// This file encrypts objects; see docs/reference/formats.md.
//
// The marker decides which key is right. A node that cannot open it does not use the store, and all others
// write with the key that it is sealed with. Only the leader changes that key. So a pack under an unknown key
// is retired or forged, and never the work of a peer that is ahead in a rotation.

const (
	// formatVersion is in the name of each pack, and in the content of each other object. A format has the
	// number of the release that introduced it.
	formatVersion = uint64(release.First)

	objectKeyBytes = 32
	gcmNonceBytes  = 12
	gcmTagBytes    = 16
)

var (
	errNewerFormat = errors.New("upgrade this node")
	errUnknownKey  = errors.New("it is encrypted with a key that object-store-key lacks")
	errPlaintext   = errors.New("it is not encrypted, but object-store-key is set")
	errDamaged     = errors.New("it is damaged or forged")
)

// keyID names a key without revealing it. 0 stands for no encryption.
type keyID uint32

// salt makes the key of one upload unique.
type salt [32]byte

func newSalt() (s salt) {
	_, _ = rand.Read(s[:]) // never fails: crypto/rand aborts the process instead
	return s
}

// keyring is the content of the key file. It is immutable. The zero value reads and writes only plaintext.
type keyring struct {
	secrets map[keyID][]byte
	first   keyID // in the file
	active  keyID // encrypts new objects
}

func newKeyring(secrets [][]byte) (keyring, error) {
	k := keyring{secrets: map[keyID][]byte{}}
	for _, secret := range slices.Backward(secrets) {
		id, err := hkdf.Key(sha256.New, secret, nil, "kvtier key id", 4)
		if err != nil {
			return keyring{}, err
		}
		k.first = keyID(max(1, binary.LittleEndian.Uint32(id)))
		k.secrets[k.first] = secret
	}
	k.active = k.first
	return k, nil
}

// accepts reports whether objects under a key may be read.
func (k keyring) accepts(id keyID) bool { return id == k.first || k.secrets[id] != nil }

// cipherFor returns the cipher of one object, which is nil for plaintext. The object's name goes into its key,
// so its content is worthless under any other.
func (k keyring) cipherFor(id keyID, s salt, name string) (cipher.AEAD, error) {
	switch {
	case id == 0 && k.accepts(id):
		return nil, nil
	case id == 0:
		return nil, errPlaintext
	case !k.accepts(id):
		return nil, errUnknownKey
	}

	key, err := hkdf.Key(sha256.New, k.secrets[id], s[:], "kvtier object 1 "+name, objectKeyBytes)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// nonceAt returns the nonce for the data at an offset of an object. No key encrypts two uploads.
func nonceAt(offset int64) []byte {
	nonce := make([]byte, gcmNonceBytes)
	binary.LittleEndian.PutUint64(nonce, uint64(offset))
	return nonce
}

// envelope is an encrypted record. A plaintext record has only Format in common with it.
type envelope struct {
	Format uint64 `json:"format"`
	Key    keyID  `json:"key"`
	Salt   []byte `json:"salt"`
	Sealed []byte `json:"sealed"`
}

// parseEnvelope checks the format version of a record.
func parseEnvelope(stored []byte) (e envelope, _ error) {
	// Unmarshal sets Format even if another field has changed its type.
	err := json.Unmarshal(stored, &e)
	version := release.Version(min(e.Format, math.MaxUint16))
	switch {
	case version > release.Current:
		return e, fmt.Errorf("%w: %w", errNewerFormat, release.Supported().Check("the object", version))
	case version != 0 && version < release.First:
		const remedy = "nothing in the prefix was modified; choose a new prefix"
		return e, release.CheckReadable("the object", version, remedy)
	case err != nil || e.Format != formatVersion || (e.Key != 0 && len(e.Salt) != len(salt{})):
		return e, errDamaged
	}
	return e, nil
}

// putRecord stores a small object under the active key.
func (k keyring) putRecord(ctx context.Context, b bucket.Bucket, name string, content []byte) error {
	s := newSalt()
	aead, err := k.cipherFor(k.active, s, name)
	if aead != nil {
		content, err = json.Marshal(envelope{formatVersion, k.active, s[:], aead.Seal(nil, nonceAt(0), content, nil)})
	}
	if err != nil {
		return err
	}
	return b.Put(ctx, name, content)
}

// openRecord returns what was passed to putRecord, and the key that it was stored under.
func (k keyring) openRecord(name string, stored []byte) (content []byte, _ keyID, _ error) {
	e, err := parseEnvelope(stored)
	if err != nil {
		return nil, 0, err
	}

	var s salt
	copy(s[:], e.Salt)
	aead, err := k.cipherFor(e.Key, s, name)
	if err != nil {
		return nil, 0, err
	}
	if aead == nil {
		return stored, 0, nil
	}
	if content, err = aead.Open(nil, nonceAt(0), e.Sealed, nil); err != nil {
		return nil, 0, errDamaged
	}

	// The content has a format of its own, which may be newer than that of the envelope.
	if _, err := parseEnvelope(content); errors.Is(err, errNewerFormat) {
		return nil, 0, err
	}
	return content, e.Key, nil
}

// unlock returns a keyring whose active key is that of the marker. If there is no marker, it returns one for a
// new prefix, and paging.ErrNotFound.
func unlock(ctx context.Context, b bucket.Bucket, secrets [][]byte) (keyring, error) {
	keys, err := newKeyring(secrets)
	if err != nil {
		return keys, err
	}
	stored, err := readRecord(ctx, b, markerName)
	if err != nil {
		return keys, err
	}
	if _, keys.active, err = keys.openRecord(markerName, stored); errors.Is(err, paging.ErrIncompatible) {
		return keys, fmt.Errorf("cannot open %s in the prefix, so %w: %w", markerName, errNotWriter, err)
	} else if err != nil {
		return keys, fmt.Errorf("cannot open %s: %w, so %w; correct object-store-key, or choose an empty prefix",
			markerName, err, errNotWriter)
	}
	return keys, nil
}

// loadKeys reads the key file again, and checks it against the prefix, which needs a marker unless it is new.
func (s *Store) loadKeys(ctx context.Context, isNew bool) (err error) {
	var secrets [][]byte
	if s.cfg.Keys != nil {
		if secrets, err = s.cfg.Keys(); err != nil {
			return fmt.Errorf("object-store-key: %w; the store is locked, so %w", err, errNotWriter)
		}
	}

	keys, err := unlock(ctx, s.cfg.Bucket, secrets)
	if err != nil && (!isNew || !errors.Is(err, paging.ErrNotFound)) {
		return err
	}
	s.index.setKeys(keys)
	return nil
}

// rotateKey makes the first key of the leader's file the active one.
func (s *Store) rotateKey(ctx context.Context) error {
	keys := s.index.keys()
	if leader, known := s.leader(); !known || leader != s.node.ID || keys.active == keys.first {
		return nil
	}

	keys.active = keys.first
	if err := keys.putRecord(ctx, s.cfg.Bucket, markerName, []byte(marker)); err != nil {
		return fmt.Errorf("change the key: %w", err)
	}
	s.index.setKeys(keys)
	s.cfg.Logger.Info("the object store now uses the first key of object-store-key", "url", s.cfg.URL)
	return nil
}

// KeyReport is the result of CheckKeys.
type KeyReport struct {
	UnderOtherKeys int   // records that need a key other than the first
	Unreadable     error // why some purge record cannot be opened
}

// CheckKeys opens the marker and the purge records as a node would. It fails if secrets, which may be empty, do
// not fit the prefix. It writes nothing.
func CheckKeys(ctx context.Context, b bucket.Bucket, secrets [][]byte) (report KeyReport, _ error) {
	keys, err := unlock(ctx, b, secrets)
	if errors.Is(err, paging.ErrNotFound) {
		return report, nil
	} else if err != nil || len(secrets) == 0 {
		return report, err
	}

	names := []string{markerName}
	err = b.List(ctx, purgesDir, func(o bucket.Object) bool {
		if purgeObjectName.MatchString(o.Name) {
			names = append(names, o.Name)
		}
		return true
	})
	if err != nil {
		return report, err
	}

	for _, name := range names {
		stored, err := readRecord(ctx, b, name)
		if err != nil {
			return report, fmt.Errorf("read %s: %w", name, err)
		}
		if _, id, err := keys.openRecord(name, stored); err != nil {
			report.Unreadable = fmt.Errorf("cannot open %s: %w", name, err)
		} else if id != keys.first {
			report.UnderOtherKeys++
		}
	}
	return report, nil
}
