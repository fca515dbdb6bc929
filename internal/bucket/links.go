package bucket

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

// LinkID identifies a link in both of its clusters. It is random, never zero and never reused.
type LinkID uint64

// String returns the ID as 16 hex digits.
func (id LinkID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// LinkState is the stage of a link's life. It only rises. The restrictions of a linked bucket apply in every state.
type LinkState uint8

// The states. Their numbers are stored on disk.
const (
	LinkAdding   LinkState = iota + 1 // the existing data is being checked; no record may cross the link
	LinkActive                        // records are sent and received
	LinkRemoving                      // no record may cross the link, but some node may not know that yet
)

// Link describes the replication of a bucket to and from another cluster, the peer.
type Link struct {
	ID          LinkID
	Peer        string   // the peer's name in commands, logs and metrics
	PeerCluster [16]byte // the peer's cluster ID
	Types       bool     // the bucket allows data types, and not TTLs
	IsJoiner    bool     // this cluster has joined the peer's bucket, and not the reverse

	State LinkState
	// Resyncs counts the requests to send everything again. Positions of a lower count are void.
	Resyncs uint64
	// Paused is when this cluster last found that a partition had lost most of its replicas. Resumed is the latest value of
	// Paused that an operator has accepted.
	Paused, Resumed kv.HLC
	Contact         Contact
}

// IsPaused reports whether this cluster must send no records, because it may hold values that the peer has deleted.
func (l Link) IsPaused() bool { return l.Paused > l.Resumed }

// Contact holds the addresses and credentials of a link. In a merge, the version with the higher counters wins.
type Contact struct {
	Revision uint64 // counts the changes by operators
	Reseals  uint64 // counts the changes by nodes: SealedToken was encrypted for a new cluster secret, or the peer reported addresses

	// Addresses holds the base URLs of the peer's data ports, such as https://east.example:8701. Those that the peer has
	// reported come last, and end in reportedSuffix. Read them with [Contact.ListAddresses].
	Addresses []string
	CA        string // PEM certificates that verify the peer, besides those of the system
	// SealedToken is the token that this cluster presents to the peer. It is encrypted with the cluster secret, so that a
	// copy of the disks that runs under another secret cannot use the link.
	SealedToken string
	// Accepted holds the SHA-256 of the token that the peer presents. It has two entries while that token is being replaced.
	Accepted []string
}

const (
	// reportedSuffix cannot end an operator's address, and release 0.6 ignores it.
	reportedSuffix = "/"
	// Limits on the reported addresses of a link.
	maxReported, maxReportedBytes = 16, 300
)

// ListAddresses returns the addresses in the order in which to try them. It begins with preferred if that is one of them,
// and otherwise with the operator's address that has the index spread, modulo their number.
func (c Contact) ListAddresses(preferred string, spread int) []string {
	all := make([]string, len(c.Addresses))
	for i, address := range c.Addresses {
		all[i] = strings.TrimSuffix(address, reportedSuffix)
	}
	first := slices.Index(all, preferred)
	if first < 0 {
		first = spread % max(1, len(c.listConfigured()))
	}
	return slices.Concat(all[first:], all[:first])
}

func (c Contact) listConfigured() []string {
	return slices.DeleteFunc(slices.Clone(c.Addresses), func(address string) bool { return strings.HasSuffix(address, reportedSuffix) })
}

// WithReported replaces the addresses that the peer has reported, if one of them is new. A shorter list changes nothing, so
// that two nodes of the peer with different lists cause no endless updates. The operator's addresses stay, because they may
// lead through a proxy. Reported addresses always use HTTPS, even if the operator has configured plain HTTP for a tunnel.
func (c Contact) WithReported(reported []string) (_ Contact, isChanged bool) {
	next := c.listConfigured()
	limit := len(next) + maxReported
	for _, address := range reported {
		u, err := url.Parse(address)
		if err != nil || u.Hostname() == "" || len(u.Host) > maxReportedBytes {
			continue
		}
		address = "https://" + u.Host
		if marked := address + reportedSuffix; !slices.Contains(next, address) && !slices.Contains(next, marked) && len(next) < limit {
			next, isChanged = append(next, marked), isChanged || !slices.Contains(c.Addresses, marked)
		}
	}
	if isChanged {
		c.Addresses, c.Reseals = next, c.Reseals+1
	}
	return c, isChanged
}

// Unlinking describes the latest removal of one of a bucket's links.
type Unlinking struct {
	At     kv.HLC // zero if there was none
	Peer   string
	ByPeer bool // the command ran in the other cluster
}

// linkSet holds the links of one bucket, and is immutable. It merges independently of the bucket's properties and
// generation, so that no concurrent change of those can drop or revive a link.
type linkSet struct {
	live    []Link   // sorted by ID
	removed []LinkID // sorted
	last    Unlinking
}

func (e Entry) copyLinks() linkSet {
	if e.links == nil {
		return linkSet{}
	}
	return *e.links
}

// Links returns the bucket's links in all states, sorted by ID. The caller must not modify them. A bucket without
// properties of its own can have links too, and its entry is then marked as deleted.
func (e Entry) Links() []Link {
	if e.links == nil {
		return nil
	}
	return e.links.live
}

// IsLinked reports whether the bucket has a link in any state.
func (e Entry) IsLinked() bool { return e.links != nil && len(e.links.live) > 0 }

// AllowsTypes reports whether the bucket's links, if any, allow counters, sets, hashes and sorted sets.
func (e Entry) AllowsTypes() bool {
	return !slices.ContainsFunc(e.Links(), func(l Link) bool { return !l.Types })
}

// AllowsTTLs reports whether the bucket's links, if any, allow values that expire.
func (e Entry) AllowsTTLs() bool {
	return !slices.ContainsFunc(e.Links(), func(l Link) bool { return l.Types })
}

// FindLink returns the link with the given ID.
func (e Entry) FindLink(id LinkID) (Link, bool) {
	for _, l := range e.Links() {
		if l.ID == id {
			return l, true
		}
	}
	return Link{}, false
}

// HasRemovedLink reports whether the removal of a link has begun or ended.
func (e Entry) HasRemovedLink(id LinkID) bool {
	l, _ := e.FindLink(id)
	return l.State == LinkRemoving || slices.Contains(e.copyLinks().removed, id)
}

// LastUnlinking returns the latest removal of a link.
func (e Entry) LastUnlinking() Unlinking { return e.copyLinks().last }

// LinksDigest returns a hash of the IDs and resync counts of the bucket's links, or 0 if it has none.
func (e Entry) LinksDigest() uint64 {
	if !e.IsLinked() {
		return 0
	}
	b := make([]byte, 0, 16*MaxLinks)
	for _, l := range e.Links() {
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(l.ID)), l.Resyncs)
	}
	return max(1, xxhash.Sum64(b))
}

// LinksDigest combines [Entry.LinksDigest] over all buckets. It is 0 if none has a link.
func (t Table) LinksDigest() (sum uint64) {
	for _, name := range t.Linked() {
		sum += t.entries[name].LinksDigest()
	}
	return sum
}

// Linked returns the sorted names of the buckets that have links. The caller must not modify them.
func (t Table) Linked() []string {
	if t.linked == nil {
		return nil
	}
	return *t.linked
}

// Limits on adding links to a bucket. Merging ignores them.
const (
	MaxLinks = 16
	// maxRemovedLinks keeps an entry well below the size that release 0.5 can read.
	maxRemovedLinks = 4096
)

// CheckRoomForLink returns an error if the bucket cannot take another link.
func (t Table) CheckRoomForLink(name string) error {
	e := t.entries[name]
	switch s := e.copyLinks(); {
	case len(s.live) >= MaxLinks:
		return fmt.Errorf("%w: it has the maximum of %d links; join one of its peers instead", ErrRefused, MaxLinks)
	case len(s.removed) >= maxRemovedLinks:
		return fmt.Errorf("%w: it has had the maximum of %d links; use another bucket", ErrRefused, maxRemovedLinks)
	case len(t.Append(nil)) > MaxBytes:
		return fmt.Errorf("%w: the bucket table is full; remove a link, or use a key prefix in a linked bucket", ErrRefused)
	}
	return nil
}

// MergeLink adds a link, or merges l into the link with its ID. It has no effect on a link that has been dropped.
func (t Table) MergeLink(name string, l Link) Table {
	return t.mergeLinks(name, linkSet{live: []Link{l}})
}

// DropLink ends a link and its restrictions permanently. Only its ID remains.
func (t Table) DropLink(name string, id LinkID) Table {
	return t.mergeLinks(name, linkSet{removed: []LinkID{id}})
}

// NoteUnlinking records a removal for [Entry.LastUnlinking].
func (t Table) NoteUnlinking(name string, u Unlinking) Table {
	return t.mergeLinks(name, linkSet{last: u})
}

func (t Table) mergeLinks(name string, s linkSet) Table {
	e, known := t.Get(name)
	e.links, e.Deleted = e.links.merge(&s), e.Deleted || !known
	return t.withEntry(name, e)
}

func (s *linkSet) merge(o *linkSet) *linkSet {
	if s == nil || o == nil {
		return cmp.Or(s, o)
	}
	out := &linkSet{removed: slices.Concat(s.removed, o.removed), last: s.last}
	slices.Sort(out.removed)
	out.removed = slices.Compact(out.removed)
	if bytes.Compare(s.last.append(nil), o.last.append(nil)) < 0 {
		out.last = o.last
	}
	for _, l := range slices.Concat(s.live, o.live) {
		at, found := slices.BinarySearchFunc(out.live, l.ID, func(l Link, id LinkID) int { return cmp.Compare(l.ID, id) })
		switch {
		case found:
			out.live[at] = out.live[at].merge(l)
		case !slices.Contains(out.removed, l.ID):
			out.live = slices.Insert(out.live, at, l)
		}
	}
	return out
}

func (l Link) merge(o Link) Link {
	out := l
	if bytes.Compare(l.appendSettings(nil), o.appendSettings(nil)) < 0 {
		out = o
	}
	out.State, out.Resyncs = max(l.State, o.State), max(l.Resyncs, o.Resyncs)
	out.Paused, out.Resumed = max(l.Paused, o.Paused), max(l.Resumed, o.Resumed)
	return out
}
