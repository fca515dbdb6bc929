// Package certificate provides the TLS certificate that a node presents to its clients. [Issuer] issues one
// from the cluster's built-in CA, and [Files] loads one that the operator supplies.
//
// Both replace the certificate while the node runs. A TLS handshake never waits for the file system.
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
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
)

const (
	// lifetime is how long an issued certificate is valid, and renewAfter is the age at which it is replaced.
	lifetime   = 90 * 24 * time.Hour
	renewAfter = 30 * 24 * time.Hour
	// skew is how far a client's clock may be behind this node's. Certificates are backdated by this amount,
	// so that such a client accepts them.
	skew = 24 * time.Hour
)

// Issuer issues the node's certificate from the CA that is derived from the cluster secret. It is safe for
// concurrent use.
type Issuer struct {
	// Secrets returns the current cluster secrets. The certificate is signed by the CA that is derived from
	// the first secret.
	Secrets func() secret.Set
	// Names returns the node's name and the hosts at which clients reach it.
	Names func() Names
	Now   func() time.Time

	mu       sync.Mutex
	last     *tls.Certificate
	signer   []byte // the secret whose CA signed the cached certificate
	issuedAt time.Time
}

// Get returns the current certificate, and issues a new one if it is due for renewal or the secret has
// changed. It has the signature of [tls.Config.GetCertificate].
func (o *Issuer) Get(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	now, signer := o.Now(), o.Secrets()[0]
	o.mu.Lock()
	defer o.mu.Unlock()
	if age := now.Sub(o.issuedAt); o.last != nil && bytes.Equal(o.signer, signer) && age < renewAfter && age > -skew {
		return o.last, nil
	}
	cert, err := o.issueCertificate(signer, now)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate for this node: %w", err)
	}
	o.last, o.signer, o.issuedAt = cert, signer, now
	return cert, nil
}

func (o *Issuer) issueCertificate(signer []byte, now time.Time) (*tls.Certificate, error) {
	ca, err := secret.NewAuthority(signer)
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
	signed, err := ca.Sign(secret.Leaf{
		Serial: serial, Name: names.Node, Hosts: names.Hosts, Addresses: names.Addresses,
		From: now.Add(-skew), Until: now.Add(lifetime),
	}, key.Public())
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(signed) // parse once here instead of in every TLS handshake
	if err != nil {
		return nil, err
	}
	return &tls.Certificate{Certificate: [][]byte{signed}, PrivateKey: key, Leaf: leaf}, nil
}

// State describes the certificate in use. good is always true, because the certificate renews itself.
func (o *Issuer) State() (status string, good bool) {
	return "signed by the cluster's CA " + secret.Fingerprint(o.Secrets()[0]), true
}

// Names lists the node name, host names and IP addresses for which a certificate is issued.
type Names struct {
	Node      string
	Hosts     []string
	Addresses []netip.Addr
}

// NamesOf returns the certificate names for a node that is reached at hosts, which are host names or IP
// addresses. It adds the loopback addresses and the machine's host name. An empty or unspecified host stands
// for all addresses of the machine.
func NamesOf(node string, hosts ...string) Names {
	n := Names{Node: node}
	n.addHost("localhost")
	n.addHost("127.0.0.1")
	n.addHost("::1")
	if host, err := os.Hostname(); err == nil {
		n.addHost(host)
	}
	for _, host := range hosts {
		n.addHost(host)
	}
	return n
}

func (n *Names) addHost(host string) {
	host = strings.Trim(host, "[]")
	ip, err := netip.ParseAddr(host)
	switch {
	case host == "" || err == nil && ip.IsUnspecified():
		n.addInterfaces()
	case err == nil:
		if ip = ip.Unmap().WithZone(""); !slices.Contains(n.Addresses, ip) {
			n.Addresses = append(n.Addresses, ip)
		}
	case !isHostName(host):
	default:
		if host = strings.ToLower(strings.TrimSuffix(host, ".")); !slices.Contains(n.Hosts, host) {
			n.Hosts = append(n.Hosts, host)
		}
	}
}

func (n *Names) addInterfaces() {
	all, err := net.InterfaceAddrs()
	if err != nil {
		return // the network interfaces cannot be listed, so add none of their addresses
	}
	for _, a := range all {
		if prefix, err := netip.ParsePrefix(a.String()); err == nil && !prefix.Addr().IsUnspecified() {
			n.addHost(prefix.Addr().String())
		}
	}
}

// isHostName reports whether host contains only characters that a certificate's DNS name may have.
func isHostName(host string) bool {
	return !strings.ContainsFunc(host, func(r rune) bool {
		return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && r != '-' && r != '.' && r != '_'
	})
}
