package setup

import (
	"cmp"
	"crypto/x509"
	"net/netip"
	"net/url"
	"regexp"
	"strings"
)

// AddLinkRequest asks a cluster to join a bucket of another cluster, the peer. If the two are linked already, it replaces the
// link's addresses, CAs and tokens.
type AddLinkRequest struct {
	// From holds the URLs of one or more client ports of the peer.
	From []string `json:"from"`
	// PeerToken is an admin token of the peer. It is not stored.
	PeerToken string `json:"peer_token"`
	// PeerCA holds the PEM certificates that verify the peer. By default, those of the system do.
	PeerCA string `json:"peer_ca,omitempty"`
	// PeerName names the peer in this cluster. By default, it is derived from the cluster ID.
	PeerName string `json:"peer_name,omitempty"`
	// PeerAdvertise holds the URLs at which this cluster reaches the peer. By default, they are those that its nodes advertise.
	PeerAdvertise []string `json:"peer_advertise,omitempty"`
	// Name names this cluster in the peer.
	Name string `json:"name,omitempty"`
	// Advertise holds the URLs at which the peer reaches this cluster.
	Advertise []string `json:"advertise,omitempty"`
	// AdvertiseCA holds the PEM certificates with which the peer verifies this cluster. By default, it uses the cluster's own CA.
	AdvertiseCA string `json:"advertise_ca,omitempty"`
	// Types allows counters, sets, hashes and sorted sets in place of TTLs.
	Types bool `json:"types,omitempty"`
}

// Validate returns an error with the code bad_request if a field is invalid.
func (r *AddLinkRequest) Validate() error {
	switch {
	case len(r.From) == 0:
		return newBadRequest("from is missing: give the URL of a node of the other cluster")
	case r.PeerToken == "":
		return newBadRequest("peer_token is missing: run starling token create --role admin in the other cluster")
	}
	return cmp.Or(
		Endpoint{Addresses: r.From}.validate(),
		Endpoint{Name: r.PeerName, Addresses: r.PeerAdvertise, CA: r.PeerCA}.validate(),
		Endpoint{Name: r.Name, Addresses: r.Advertise, CA: r.AdvertiseCA}.validate(),
	)
}

// Endpoint says how one cluster names, reaches and verifies another.
type Endpoint struct {
	Name      string   `json:"name"`
	Addresses []string `json:"addresses"`
	CA        string   `json:"ca"`
}

// Limits on an endpoint, which is stored in the bucket table.
const (
	maxAddresses    = 16
	maxAddressBytes = 300
	maxTokenBytes   = 256
	maxCABytes      = 16 << 10
)

var namePattern = regexp.MustCompile(`^[A-Za-z0-9._-]*$`)

func (e Endpoint) validate() error {
	switch {
	case len(e.Name) > 64 || !namePattern.MatchString(e.Name):
		return newBadRequest("invalid cluster name %.80q: use up to 64 letters, digits, dots, hyphens and underscores", e.Name)
	case len(e.Addresses) > maxAddresses:
		return newBadRequest("too many addresses: give at most %d", maxAddresses)
	case len(e.CA) > maxCABytes || strings.Contains(e.CA, "PRIVATE KEY"):
		return newBadRequest("the CA file has a private key or more than %d bytes: give only the CA's certificate", maxCABytes)
	case e.CA != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(e.CA)):
		return newBadRequest("the CA file holds no certificate: starling ca prints that of a cluster")
	}
	for _, address := range e.Addresses {
		if err := CheckAddress(address); err != nil {
			return err
		}
	}
	return nil
}

// CheckAddress returns an error unless address is a base URL to which a token can be sent safely.
func CheckAddress(address string) error {
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || len(address) > maxAddressBytes || address != u.Scheme+"://"+u.Host {
		return newBadRequest("invalid address %.100q: use a URL without a path or password, such as https://east.example:8701",
			address[strings.LastIndex(address, "@")+1:])
	}
	ip, _ := netip.ParseAddr(u.Hostname()) // a host name yields the zero address
	if isLocal := ip.IsLoopback() || u.Hostname() == "localhost"; u.Scheme == "https" || (u.Scheme == "http" && isLocal) {
		return nil
	}
	return newBadRequest("%s would expose tokens: use https://%s, which nodes serve on the same port", address, u.Host)
}

// withOverrides returns an advertised endpoint with the operator's settings. It trusts the CAs of both.
func (e Endpoint) withOverrides(o Endpoint) Endpoint {
	if len(o.Addresses) == 0 {
		o.Addresses = e.Addresses[:min(len(e.Addresses), maxAddresses)]
	}
	if !strings.Contains(o.CA, strings.TrimSpace(e.CA)) {
		o.CA = e.CA + o.CA
	}
	return o
}
