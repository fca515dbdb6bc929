package node

import (
	"cmp"
	"net"
	"slices"
	"strconv"
)

// chooseClientHost returns the host at which clients reach a listener that was opened for the configured address. That is
// advertise-host, unless it names another interface of this machine, where the port is closed. A host that is not on this
// machine, or a mapped port, is assumed to be forwarded.
func (c Config) chooseClientHost(configured string, listener net.Addr) string {
	advertised := net.IP(c.advertiseIP.AsSlice())
	bound, ok := listener.(*net.TCPAddr)
	if !ok || !bound.IP.IsGlobalUnicast() || bound.IP.Equal(advertised) {
		return c.AdvertiseHost
	}
	if c.advertisedPorts[strconv.Itoa(bound.Port)] != "" || !isInterfaceAddress(advertised) {
		return c.AdvertiseHost
	}
	host, _, _ := net.SplitHostPort(configured) // cannot fail: the node listens on this address
	return host
}

func isInterfaceAddress(ip net.IP) bool {
	addresses, _ := net.InterfaceAddrs() // if they are unknown, advertise-host applies
	return slices.ContainsFunc(addresses, func(a net.Addr) bool {
		network, ok := a.(*net.IPNet)
		return ok && network.IP.Equal(ip)
	})
}

// chooseRedisAddress returns the host and port that Sentinel and cluster clients are given for a listener.
func (c Config) chooseRedisAddress(configured string, listener net.Addr) (host string, port int) {
	host = c.chooseClientHost(configured, listener)
	if bound, ok := listener.(*net.TCPAddr); ok && bound.IP.IsLoopback() {
		host = bound.IP.String() // the port may not be open at the advertised host
	}
	// Neither call can fail: the port comes from the listener or from a validated mapping.
	_, mapped, _ := net.SplitHostPort(c.advertisedAddress(host, listener.String()))
	port, _ = strconv.Atoi(mapped)
	return cmp.Or(c.Redis.AdvertiseHost, host), port
}
