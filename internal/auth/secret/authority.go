package secret

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/netip"
	"time"
)

// Authority is the certificate authority of a cluster. It derives from a secret, so that
// every node has the same one, and whoever knows the secret can trust it without being
// given a certificate.
type Authority struct {
	Certificate *x509.Certificate

	key *ecdsa.PrivateKey
}

// The authority is valid for ever: it ends with its secret.
var (
	authorityFrom  = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)
	authorityUntil = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) // none (RFC 5280, 4.1.2.5)
)

// Fingerprint names a secret and tells nothing of it.
func Fingerprint(secret []byte) string {
	return hex.EncodeToString(Key(secret, "starling secret fingerprint v1")[:4])
}

// NewAuthority derives the authority of a secret: the same bytes on every node.
func NewAuthority(secret []byte) (*Authority, error) {
	key := authorityKey(secret)
	name, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return nil, fmt.Errorf("derive the cluster's certificate authority: %w", err)
	}
	keyID := sha256.Sum256(name)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{Organization: []string{"Starling"}, CommonName: "Starling cluster " + Fingerprint(secret)},
		NotBefore:    authorityFrom, NotAfter: authorityUntil,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		IsCA:     true, BasicConstraintsValid: true, MaxPathLenZero: true,
		SubjectKeyId: keyID[:20], // else releases of Go disagree on it
	}
	// Without a source of randomness the signature is deterministic (RFC 6979).
	signed, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("derive the cluster's certificate authority: %w", err)
	}
	certificate, err := x509.ParseCertificate(signed)
	return &Authority{Certificate: certificate, key: key}, err
}

// authorityKey derives a private key. One in four billion results is no number below the
// order of the curve, and is passed over.
func authorityKey(secret []byte) *ecdsa.PrivateKey {
	for try := 0; ; try++ {
		b, err := hkdf.Key(sha256.New, secret, nil, fmt.Sprintf("starling certificate authority v1 %d", try), sha256.Size)
		if err != nil {
			panic(err) // only for a length that SHA-256 cannot give
		}
		if key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), b); err == nil {
			return key
		}
	}
}

// Leaf says what a certificate of a node is for.
type Leaf struct {
	Serial      *big.Int // no other certificate has it
	Name        string   // of the node
	Hosts       []string // under which it is reached
	Addresses   []netip.Addr
	From, Until time.Time
}

// Sign returns the certificate for a server's key.
func (a *Authority) Sign(l Leaf, key crypto.PublicKey) ([]byte, error) {
	template := &x509.Certificate{
		SerialNumber: l.Serial,
		Subject:      pkix.Name{Organization: []string{"Starling"}, CommonName: l.Name},
		NotBefore:    l.From, NotAfter: l.Until,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true, DNSNames: l.Hosts,
	}
	for _, address := range l.Addresses {
		template.IPAddresses = append(template.IPAddresses, address.Unmap().AsSlice())
	}
	return x509.CreateCertificate(nil, template, a.Certificate, key, a.key)
}

// Authorities returns those of all secrets, in their order.
func (s Set) Authorities() ([]*Authority, error) {
	all := make([]*Authority, len(s))
	for i, one := range s {
		var err error
		if all[i], err = NewAuthority(one); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// Roots returns what trusts the nodes that know one of the secrets.
func (s Set) Roots() (*x509.CertPool, error) {
	all, err := s.Authorities()
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	for _, a := range all {
		pool.AddCert(a.Certificate)
	}
	return pool, nil
}

// PEM returns the authorities of all secrets as clients read them.
func (s Set) PEM() ([]byte, error) {
	all, err := s.Authorities()
	if err != nil {
		return nil, err
	}
	var text []byte
	for _, a := range all {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.Certificate.Raw})...)
	}
	return text, nil
}
