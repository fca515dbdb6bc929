package bucket

import (
	"encoding/binary"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// append encodes the set, which may be nil.
//
// Release 0.5 sees only sets without live links, and treats them as unknown properties. If two entries have the same last
// change, it keeps the greater encoding. A merge of such sets therefore never lowers the encoding, or the tables of the two
// releases would not converge.
func (s *linkSet) append(dst []byte) []byte {
	if dst = wire.AppendBool(dst, s != nil); s == nil {
		return dst
	}
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(s.removed)))
	for _, id := range s.removed {
		dst = binary.BigEndian.AppendUint64(dst, uint64(id))
	}
	return wire.AppendList(s.last.append(dst), s.live, func(dst []byte, l Link) []byte {
		dst = append(binary.BigEndian.AppendUint64(dst, uint64(l.ID)), byte(l.State))
		dst = binary.AppendUvarint(binary.AppendUvarint(dst, l.Resyncs), uint64(l.Paused))
		return l.appendSettings(binary.AppendUvarint(dst, uint64(l.Resumed)))
	})
}

// append begins with the time, so that encodings sort by it.
func (u Unlinking) append(dst []byte) []byte {
	return wire.AppendBool(wire.AppendString(binary.BigEndian.AppendUint64(dst, uint64(u.At)), u.Peer), u.ByPeer)
}

// appendSettings begins with the counters of the contact, so that encodings sort by them.
func (l Link) appendSettings(dst []byte) []byte {
	c := l.Contact
	dst = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, c.Revision), c.Reseals)
	dst = wire.AppendString(wire.AppendList(dst, c.Addresses, wire.AppendString), c.CA)
	dst = wire.AppendList(wire.AppendString(dst, c.SealedToken), c.Accepted, wire.AppendString)
	dst = append(wire.AppendString(dst, l.Peer), l.PeerCluster[:]...)
	return wire.AppendBool(wire.AppendBool(dst, l.Types), l.IsJoiner)
}

func readLinks(rd *wire.Reader) *linkSet {
	if rd.Err() != nil || rd.Len() == 0 || !rd.Bool() {
		return nil
	}
	var s linkSet
	for n := rd.Uint16(); n > 0 && rd.Err() == nil; n-- {
		s.removed = append(s.removed, LinkID(rd.Uint64()))
	}
	s.last = Unlinking{At: kv.HLC(rd.Uint64()), Peer: rd.String(maxEntryBytes), ByPeer: rd.Bool()}
	s.live = wire.ReadList(rd, minLinkLen, maxEntries, func() Link { return readLink(rd) })
	return s.merge(new(linkSet)) // sorts the lists
}

// minLinkLen is the encoded size of the smallest link.
const minLinkLen = 51

func readLink(rd *wire.Reader) Link {
	readText := func() string { return rd.String(maxEntryBytes) }
	l := Link{ID: LinkID(rd.Uint64()), State: LinkState(rd.Byte()), Resyncs: rd.Uvarint()}
	l.Paused, l.Resumed = kv.HLC(rd.Uvarint()), kv.HLC(rd.Uvarint())
	l.Contact = Contact{
		Revision: rd.Uint64(), Reseals: rd.Uint64(), Addresses: wire.ReadList(rd, 1, maxEntries, readText), CA: readText(),
		SealedToken: readText(), Accepted: wire.ReadList(rd, 1, maxEntries, readText),
	}
	l.Peer, l.PeerCluster, l.Types, l.IsJoiner = readText(), rd.Array16(), rd.Bool(), rd.Bool()
	rd.RejectIf(l.State < LinkAdding || l.State > LinkRemoving)
	return l
}
