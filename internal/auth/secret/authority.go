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
	"errors"
	"fmt"
	"math/big"
	"net/netip"
	"strings"
	"time"
)

// Authority is the certificate authority (CA) of a cluster. It is derived from a secret, so every node has
// the same CA, and a client that knows the secret needs no CA file.
type Authority struct {
	Certificate *x509.Certificate

	key *ecdsa.PrivateKey
}

// The CA certificate never expires. It is retired together with its secret.
var (
	authorityFrom  = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)
	authorityUntil = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) // means no expiry (RFC 5280, 4.1.2.5)
)

// authorityPrefix precedes the secret's fingerprint in the name of a CA.
const authorityPrefix = "Starling cluster "

// Fingerprint returns a short identifier of a secret that reveals nothing about it.
func Fingerprint(secret []byte) string {
	return hex.EncodeToString(Key(secret, "starling secret fingerprint v1")[:4])
}

// NewAuthority derives the CA from a secret. The certificate is byte for byte the same on every node.
func NewAuthority(secret []byte) (*Authority, error) {
	key := authorityKey(secret)
	name, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return nil, fmt.Errorf("derive the cluster's certificate authority: %w", err)
	}
	keyID := sha256.Sum256(name)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{Organization: []string{"Starling"}, CommonName: authorityPrefix + Fingerprint(secret)},
		NotBefore:    authorityFrom, NotAfter: authorityUntil,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		IsCA:     true, BasicConstraintsValid: true, MaxPathLenZero: true,
		SubjectKeyId: keyID[:20], // set explicitly, because the default differs between Go releases
	}
	// Without a source of randomness the signature is deterministic (RFC 6979).
	signed, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("derive the cluster's certificate authority: %w", err)
	}
	certificate, err := x509.ParseCertificate(signed)
	return &Authority{Certificate: certificate, key: key}, err
}

// authorityKey derives the CA's private key from a secret. About one derived value in four billion is too
// large to be a key on the curve, and another is then derived.
func authorityKey(secret []byte) *ecdsa.PrivateKey {
	for try := 0; ; try++ {
		b, err := hkdf.Key(sha256.New, secret, nil, fmt.Sprintf("starling certificate authority v1 %d", try), sha256.Size)
		if err != nil {
			panic(err) // happens only for a length that HKDF-SHA256 cannot produce
		}
		if key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), b); err == nil {
			return key
		}
	}
}

// Leaf describes the certificate of a node.
type Leaf struct {
	Serial      *big.Int // must be unique among certificates
	Name        string   // name of the node
	Hosts       []string // host names under which the node is reached
	Addresses   []netip.Addr
	From, Until time.Time
}

// Sign returns a DER-encoded server certificate for the given public key.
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

// Authorities returns the CA that is derived from each secret, in the same order as the secrets.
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

// Roots returns a certificate pool with the CA of each secret, so it trusts any node that knows one of the
// secrets.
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

// PEM returns the CA certificates of all secrets in PEM format.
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

// Protocol is the ALPN name offered by TLS clients that trust the CA derived from the secret. A node presents
// them the certificate signed by that CA, even if the operator has configured another one.
const Protocol = "starling-secret"

// IsUnknownSecret reports whether a TLS handshake failed because the node's certificate comes from a cluster secret whose CA
// the client does not trust.
func IsUnknownSecret(err error) bool {
	unknown, ok := errors.AsType[x509.UnknownAuthorityError](err)
	return ok && unknown.Cert != nil && strings.HasPrefix(unknown.Cert.Issuer.CommonName, authorityPrefix)
}

// ExplainTLSError adds a remedy to the error of a TLS handshake in which the node's certificate was rejected.
func ExplainTLSError(err error) error {
	remedy := ""
	invalid, _ := errors.AsType[x509.CertificateInvalidError](err)
	if _, unknownCA := errors.AsType[x509.UnknownAuthorityError](err); unknownCA {
		remedy = "trust the CA certificate that starling ca prints or, if the node uses your own certificate, the CA that signed it"
		if IsUnknownSecret(err) {
			remedy = "if you gave a cluster secret, it differs from the node's; otherwise, " + remedy
		}
	} else if _, wrongHost := errors.AsType[x509.HostnameError](err); wrongHost {
		remedy = "use a host name from the node's certificate, or add this name to the certificate"
	} else if invalid.Reason == x509.Expired {
		remedy = "replace the certificate (the node reloads it automatically), or correct this machine's clock"
	}
	if remedy == "" {
		return err
	}
	return fmt.Errorf("%w: %s", err, remedy)
}
