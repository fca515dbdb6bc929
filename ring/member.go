package ring

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// ErrInvalid is matched by every error that reports invalid members or parameters for a layout. The message
// says what to change.
var ErrInvalid = errors.New("invalid layout")

// State is the state of a member as set by the operator. It does not affect placement: a member owns its
// partitions in any state.
type State byte

// The states of a member.
const (
	StateActive State = iota // requests are sent to the member
	StateDown                // marked down by the operator; the member keeps its partitions but gets no requests
)

// String returns "active" or "down".
func (s State) String() string {
	switch s {
	case StateActive:
		return "active"
	case StateDown:
		return "down"
	}
	return "State(" + strconv.Itoa(int(s)) + ")"
}

// Member describes one node in a layout.
type Member struct {
	ID      kv.NodeID // nonzero and unique within the layout
	Name    string    // unique name that matches [A-Za-z0-9._-]{1,64}
	Address string    // unique host:port at which other nodes reach it
	Zone    string    // failure domain, [A-Za-z0-9._-]{0,64}; members without a zone count as one zone
	Weight  uint32    // share of the load, relative to other members; with 0 it owns no partitions
	State   State
}

func compareID(m Member, id kv.NodeID) int { return cmp.Compare(m.ID, id) }

func byID(a, b Member) int { return cmp.Compare(a.ID, b.ID) }

func invalidError(format string, args ...any) error {
	return fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...)
}

// checkMembers validates a list of members, which must be sorted by id.
func checkMembers(members []Member) error {
	if len(members) == 0 {
		return invalidError("no members: name at least one")
	}
	if len(members) > MaxMembers {
		return invalidError("%d members: at most %d are supported", len(members), MaxMembers)
	}
	names := make(map[string]kv.NodeID, len(members))
	addresses := make(map[string]string, len(members))
	for i, m := range members {
		if err := m.validate(); err != nil {
			return err
		}
		if i > 0 && m.ID == members[i-1].ID {
			return invalidError("members %q and %q have the same node id %s: give each node its own data directory", members[i-1].Name, m.Name, m.ID)
		}
		if other, dup := names[m.Name]; dup {
			return invalidError("nodes %s and %s are both named %q: rename one, or remove the node that is gone", other, m.ID, m.Name)
		}
		if other, dup := addresses[m.Address]; dup {
			return invalidError("members %q and %q have the same address %s: give each its own host or port", other, m.Name, m.Address)
		}
		names[m.Name], addresses[m.Address] = m.ID, m.Name
	}
	if countOwners(members) == 0 {
		return invalidError("every member has weight 0, so no node would store data: give at least one a weight of 1 or more")
	}
	return nil
}

// validate checks the fields of one member, without comparing it to others.
func (m Member) validate() error {
	if m.Name == "" || !isName(m.Name) {
		return invalidError("node %s: name %q: use 1 to %d of A-Z a-z 0-9 . _ -", m.ID, m.Name, MaxNameLen)
	}
	if m.ID == 0 {
		return invalidError("member %q: node id 0 is reserved: draw a random one", m.Name)
	}
	if !isName(m.Zone) {
		return invalidError("member %q: zone %q: use at most %d of A-Z a-z 0-9 . _ -", m.Name, m.Zone, MaxNameLen)
	}
	if !isAddress(m.Address) {
		return invalidError("member %q: address %q: use host:port with a port from 1 to 65535, an IPv6 host in brackets", m.Name, m.Address)
	}
	if m.State > StateDown {
		return invalidError("member %q: unknown state %d: use %d (active) or %d (down)", m.Name, m.State, StateActive, StateDown)
	}
	return nil
}

// isName reports whether s has at most MaxNameLen bytes, all of which are allowed in names.
func isName(s string) bool {
	if len(s) > MaxNameLen {
		return false
	}
	for i := range len(s) {
		c := s[i]
		alnum := '0' <= c && c <= '9' || 'A' <= c && c <= 'Z' || 'a' <= c && c <= 'z'
		if !alnum && c != '.' && c != '_' && c != '-' {
			return false
		}
	}
	return true
}

// isAddress reports whether s has the form host:port. It does not resolve the host.
func isAddress(s string) bool {
	colon := strings.LastIndexByte(s, ':')
	if colon < 1 || len(s) > MaxAddressLen {
		return false
	}
	host, port := s[:colon], s[colon+1:]
	if inner, ok := strings.CutPrefix(host, "["); ok {
		host, ok = strings.CutSuffix(inner, "]")
		if !ok || !strings.Contains(host, ":") {
			return false
		}
	} else if strings.Contains(host, ":") {
		return false
	}
	for i := range len(host) {
		if c := host[i]; c <= ' ' || c > '~' || strings.IndexByte("[]/@?#\"\\", c) >= 0 {
			return false
		}
	}
	n, err := strconv.ParseUint(port, 10, 16)
	return err == nil && n > 0 && port == strconv.FormatUint(n, 10)
}

// countOwners returns the number of members with a nonzero weight.
func countOwners(members []Member) int {
	n := 0
	for _, m := range members {
		if m.Weight > 0 {
			n++
		}
	}
	return n
}

func checkPartitions(n int) error {
	if n < 1 || n > MaxPartitions || n&(n-1) != 0 {
		return invalidError("%d partitions: use a power of two from 1 to %d, 64 or more for each node the cluster may grow to", n, MaxPartitions)
	}
	return nil
}
