// Package certificate gives a node what it shows to clients who come by HTTPS: one that the
// cluster's own authority signs, or the operator's files.
package certificate

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/big"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
)

const (
	// lifetime is how long a certificate is valid, and renewAfter how old it is when
	// another one takes its place.
	lifetime   = 90 * 24 * time.Hour
	renewAfter = 30 * 24 * time.Hour
	// skew is how far the clocks of clients may be behind.
	skew = 24 * time.Hour
)

// Own makes certificates by the secret of the cluster. It is safe for concurrent use.
type Own struct {
	// Secrets returns those of the moment: the first one signs.
	Secrets func() secret.Set
	// Names returns the name of the node, and where it is reached.
	Names func() Names
	Now   func() time.Time

	mu    sync.Mutex
	last  *tls.Certificate
	by    []byte // the secret that signed it
	since time.Time
}

// Get returns the certificate of the moment, as [tls.Config] asks for it.
func (o *Own) Get(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	now, by := o.Now(), o.Secrets()[0]
	o.mu.Lock()
	defer o.mu.Unlock()
	if age := now.Sub(o.since); o.last != nil && bytes.Equal(o.by, by) && age < renewAfter && age > -skew {
		return o.last, nil
	}
	made, err := o.sign(by, now)
	if err != nil {
		return nil, fmt.Errorf("make a certificate for this node: %w", err)
	}
	o.last, o.by, o.since = made, by, now
	return made, nil
}

func (o *Own) sign(by []byte, now time.Time) (*tls.Certificate, error) {
	authority, err := secret.NewAuthority(by)
	if err != nil {
		return nil, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
	if err != nil {
		return nil, err
	}
	names := o.Names()
	signed, err := authority.Sign(secret.Leaf{
		Serial: serial, Name: names.Node, Hosts: names.Hosts, Addresses: names.Addresses,
		From: now.Add(-skew), Until: now.Add(lifetime),
	}, key.Public())
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(signed) // else each handshake does that
	if err != nil {
		return nil, err
	}
	return &tls.Certificate{Certificate: [][]byte{signed}, PrivateKey: key, Leaf: leaf}, nil
}

// State says what is in use, and whether that is good.
func (o *Own) State() (what string, good bool) {
	return "signed by the cluster's authority " + secret.Fingerprint(o.Secrets()[0]), true
}
