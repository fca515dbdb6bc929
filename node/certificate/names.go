package certificate

import (
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
)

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
		return // without the interface list, keep only the explicit names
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
