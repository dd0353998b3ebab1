package auth

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestExpiryCoversTheCA(t *testing.T) {
	now := time.Now().UTC().Truncate(time.Second)

	// A key follows from its owner's name, so issuing a name again renews it.
	keyOf := func(name string) *ecdsa.PrivateKey {
		seed := sha256.Sum256([]byte(name))
		key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), seed[:])
		if err != nil {
			t.Fatal(err)
		}
		return key
	}
	issue := func(name, issuer string, days int) *KeyPair {
		template := &x509.Certificate{
			Subject:               pkix.Name{CommonName: name},
			NotAfter:              now.AddDate(0, 0, days),
			IsCA:                  name != "node",
			BasicConstraintsValid: true,
		}
		parent := &x509.Certificate{Subject: pkix.Name{CommonName: issuer}}
		pair, err := sign(template, parent, keyOf(name), keyOf(issuer))
		if err != nil {
			t.Fatal(err)
		}
		return pair
	}
	cert := func(name, issuer string, days int) string { return string(issue(name, issuer, days).Cert) }
	root := func(name string, days int) string { return cert(name, name, days) }

	const nodeDays = 60
	node := issue("node", "ca", nodeDays)
	for _, test := range []struct {
		name, intermediates, roots string
		wantDays                   int
	}{
		{"lasting CA", "", root("ca", 90), nodeDays},
		{"expiring CA", "", root("ca", 1), 1},
		{"expired CA", "", root("ca", -1), -1},
		{"renewed CA", "", root("ca", 1) + root("ca", 30), 30},
		{"old copy of the CA in the chain", root("ca", 1), root("ca", 30), 30},
		{"former CA", "", root("other", 1) + root("ca", 90), nodeDays},
		{"future CA", "", root("ca", 1) + root("other", 90), 1},
		{"expiring intermediate", cert("ca", "top", 2), root("top", 90), 2},
		{"expiring root of an intermediate", cert("ca", "top", 90), root("top", 3), 3},
		{"CAs only for clients", "", root("a", 1) + root("b", 4), 4},
	} {
		t.Run(test.name, func(t *testing.T) {
			write := func(text string) string {
				path := filepath.Join(t.TempDir(), "file.pem")
				if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
					t.Fatal(err)
				}
				return path
			}
			certs, err := LoadCerts(CertFiles{
				Cert: write(string(node.Cert) + test.intermediates),
				Key:  write(string(node.Key)),
				CA:   write(test.roots),
			}, nil)
			if err != nil {
				t.Fatal(err)
			}

			got, want := certs.Status(), now.AddDate(0, 0, test.wantDays)
			if !got.NotAfter.Equal(want) || got.CAExpiresFirst != (test.wantDays < nodeDays) {
				t.Errorf("got %+v, want an expiry at %v", got, want)
			}
		})
	}
}
