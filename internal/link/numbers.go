package link

import (
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/ring"
)

// mark is a heartbeat number with the random nonces that were drawn for it. A cluster and its clone can issue the same number,
// but not the same nonce. There are several nonces if nodes have issued the number concurrently.
type mark struct {
	number uint64
	nonces []uint64 // sorted, and never modified
}

const maxNonces = 2 * ring.MaxMembers

// covers reports whether m includes o. A lower number needs no comparison, because it was verified before the next was issued.
func (m mark) covers(o mark) bool {
	isForeign := func(nonce uint64) bool { return !slices.Contains(m.nonces, nonce) }
	return m.number > o.number || (m.number == o.number && !slices.ContainsFunc(o.nonces, isForeign)) // rule heartbeat-nonce
}

func (m mark) merge(o mark) mark {
	switch {
	case m.covers(o):
		return m
	case o.number > m.number:
		return o
	}
	all := slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.nonces, o.nonces))))
	return mark{m.number, all[:min(len(all), maxNonces)]}
}

func (m mark) appendTo(dst []byte) []byte {
	return wire.AppendUint64s(binary.AppendUvarint(dst, m.number), m.nonces)
}

func readMark(rd *wire.Reader) mark {
	return mark{rd.Uvarint(), wire.ReadUint64s[uint64](rd, maxNonces)}
}

// numbers holds the heartbeat numbers of a link, which every member stores. Both only rise.
type numbers struct {
	issued mark // the highest that this cluster may have sent
	heard  mark // the highest that it has received
}

// merge combines the replies of members.
func (n numbers) merge(o numbers) numbers {
	return numbers{n.issued.merge(o.issued), n.heard.merge(o.heard)}
}

// raiseTo returns what a member stores. It keeps the first heartbeat of each number, so that a late clone cannot stop its original.
func (n numbers) raiseTo(o numbers) numbers {
	if o.heard.number > n.heard.number {
		n.heard = o.heard
	}
	return numbers{n.issued.merge(o.issued), n.heard}
}

func (n numbers) appendTo(dst []byte) []byte { return n.heard.appendTo(n.issued.appendTo(dst)) }

func readNumbers(rd *wire.Reader) numbers { return numbers{issued: readMark(rd), heard: readMark(rd)} }

// decodeNumbers returns zeros for a missing entry. The other members then supply the numbers.
func decodeNumbers(stored []byte) numbers {
	rd := wire.NewReader(stored)
	rd.Version(entryVersion)
	return readNumbers(rd)
}
