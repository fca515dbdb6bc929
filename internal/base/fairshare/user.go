// Package fairshare decides who yields when clients run short of something that they share.
//
// Nothing is set aside for anyone, so a lone [User] can take all of a resource. During a shortage, a user yields to each user that
// it [Outweighs]. A [Pool] applies that rule to what clients can hold for a long time, such as memory and connections. The queue for
// request slots applies it to the order of admission.
package fairshare

import (
	"net"

	"github.com/cespare/xxhash/v2"
)

// A User is a hash that identifies a token, the end user of derived tokens, or the address of a client without a token.
type User uint64

// Everyone holds what serves several users, or the node itself. Its shares are never evicted.
const Everyone User = 0

// IdentifyAddress returns the user for clients at an address. An IPv6 network of 64 bits is one user, because one machine can use any
// number of addresses in it.
func IdentifyAddress(a net.Addr) User {
	var source []byte
	if tcp, ok := a.(*net.TCPAddr); ok {
		if source = tcp.IP.To4(); source == nil {
			source = tcp.IP[:min(len(tcp.IP), 8)]
		}
	}
	return User(xxhash.Sum64(source))
}

// Outweighs reports whether a user with the amount large must yield to one with the amount small, which includes its new request.
//
// The margin keeps similar users from displacing each other in turn. Nobody yields with at most the protected amount. Otherwise a
// crowd of uploads would keep evicting the one that is nearly complete, and none would finish.
func Outweighs(large, small, protected int) bool { return large > protected && large/2 >= small }
