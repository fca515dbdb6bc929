package ring

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Prospect holds a node's knowledge of pending and past membership changes: the proposed next ring layout,
// and the nodes that have permanently left. It is kept apart from the [View], which routes requests.
//
// A proposed layout affects only background data transfer (see [View.Ahead]). Joining nodes thus receive
// their data before they count toward quorums.
//
// Prospects are immutable. Like views, they can be merged in any order.
type Prospect struct {
	// Proposed is the next ring layout, or nil if none is proposed. Requests are not routed by it yet, but
	// its new owners already copy their data.
	Proposed *Layout
	// Pauses counts how often rebalancing toward the proposed layout was paused or resumed. It is odd while
	// rebalancing is paused.
	Pauses uint64
	// Gone lists, in ascending order, the nodes that left, were removed, or whose join was withdrawn. Other
	// nodes neither contact nor wait for them.
	Gone []kv.NodeID
	// Few lists the removals of nodes that only a minority of the members (half or fewer) took part in.
	// Unlike other removals, these can still be overturned. The list is sorted by node id.
	Few []Removal
}

// MaxGone is the maximum length of [Prospect.Gone].
const MaxGone = 1 << 20

// Paused reports whether rebalancing toward the proposed layout is paused.
func (p Prospect) Paused() bool { return p.Pauses%2 == 1 }

// IsGone reports whether the node id has permanently left the cluster.
func (p Prospect) IsGone(id kv.NodeID) bool {
	_, found := slices.BinarySearch(p.Gone, id)
	return found
}

// Merge combines two nodes' knowledge of the proposed ring layout and of departed nodes. If p and o propose
// different layouts, it keeps the newer one.
func (p Prospect) Merge(o Prospect) Prospect {
	switch {
	case p.Proposed == nil || o.Proposed != nil && compareAge(o.Proposed, p.Proposed) < 0:
		p.Proposed, p.Pauses = o.Proposed, o.Pauses
	case o.Proposed != nil && o.Proposed.hash == p.Proposed.hash:
		p.Pauses = max(p.Pauses, o.Pauses)
	}
	p.Gone, p.Few = unionIDs(p.Gone, o.Gone), mergeRemovals(p.Few, o.Few)
	return p
}

func unionIDs(a, b []kv.NodeID) []kv.NodeID {
	if len(b) == 0 {
		return a
	}
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Clip(slices.Compact(all))
}

// Under returns p without its proposed layout if that proposal has already been activated or withdrawn,
// according to the view v. Otherwise it returns p unchanged.
func (p Prospect) Under(v View) Prospect {
	if p.Proposed != nil && v.Knows(p.Proposed.hash) {
		p.Proposed, p.Pauses = nil, 0
	}
	return p
}

// Digest returns a hash of p.Proposed, p.Pauses and p.Gone, or 0 for the zero Prospect. Different values
// collide with a probability of 2^-64.
func (p Prospect) Digest() uint64 {
	if p.Equal(Prospect{}) {
		return 0
	}
	h := hashOrZero(p.Proposed)
	b := binary.BigEndian.AppendUint64(h[:], p.Pauses)
	for _, id := range p.Gone {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	return xxhash.Sum64(b)
}

// Equal reports whether p and o have the same content.
func (p Prospect) Equal(o Prospect) bool {
	return hashOrZero(p.Proposed) == hashOrZero(o.Proposed) && p.Pauses == o.Pauses && slices.Equal(p.Gone, o.Gone) &&
		slices.EqualFunc(p.Few, o.Few, Removal.equal)
}

func hashOrZero(l *Layout) Hash {
	if l == nil {
		return Hash{}
	}
	return l.hash
}

// Withdraw cancels a proposed ring layout. It returns v with that layout marked as retired, so that it can
// never become active. It fails with [ErrViewFull] if v already has [MaxRetired] retired layouts.
func (v View) Withdraw(proposed *Layout) (View, error) {
	return v.Merge(View{cluster: v.cluster, retired: []Hash{proposed.hash}})
}

// Ahead returns the ring layouts that background data transfer uses, such as anti-entropy and rebalancing.
// The result is v with the proposed layout of p treated as active, and without the nodes that have
// permanently left. If that changes nothing, Ahead returns v.
//
// The result has its own digest, so two nodes compare their data only if they also agree on the proposal and
// the departed nodes.
func (v View) Ahead(p Prospect) View {
	if v.Newest() == nil {
		return v
	}
	if p = p.Under(v); p.Proposed != nil {
		v.proposed, v.active = p.Proposed, slices.Concat([]*Layout{p.Proposed}, v.active)
		slices.SortFunc(v.active, compareAge)
	}
	v.gone = slices.DeleteFunc(slices.Clone(p.Gone), func(id kv.NodeID) bool { _, named := v.Member(id); return !named })
	if p.Proposed == nil && len(v.gone) == 0 {
		return v
	}
	b := binary.BigEndian.AppendUint64([]byte("ahead"), v.digest)
	if p.Proposed != nil {
		b = append(b, p.Proposed.hash[:]...)
	}
	for _, id := range v.gone {
		b = binary.BigEndian.AppendUint64(b, uint64(id))
	}
	v.digest = xxhash.Sum64(b)
	return v
}

// Proposed returns the proposed layout that [View.Ahead] has added to the active ones. It returns nil if the
// view has no such layout.
func (v View) Proposed() *Layout { return v.proposed }

// withoutGone returns ids without the nodes that have permanently left the cluster. It does not modify ids,
// which may be shared.
func (v View) withoutGone(ids []kv.NodeID) []kv.NodeID {
	if len(v.gone) == 0 {
		return ids
	}
	return slices.DeleteFunc(slices.Clone(ids), v.isGone)
}

func (v View) isGone(id kv.NodeID) bool {
	_, found := slices.BinarySearch(v.gone, id)
	return found
}

// prospectEncoding is the version of the canonical encoding of a [Prospect]. The fields are, in order:
//
//   - the encoding version (1 byte);
//   - the length of the encoded Prospect.Proposed (varint, 0 if nil), then that layout;
//   - Prospect.Pauses (varint);
//   - the number of ids in Prospect.Gone (varint), then the ids (8 bytes each), ascending;
//   - Prospect.Few, as written by appendRemovals, unless it is empty.
const prospectEncoding = 1

// Append appends the canonical encoding of the prospect to dst.
func (p Prospect) Append(dst []byte) []byte {
	dst = append(dst, prospectEncoding)
	var proposed []byte
	if p.Proposed != nil {
		proposed = p.Proposed.Append(nil)
	}
	dst = wire.AppendBytes(dst, proposed)
	dst = binary.AppendUvarint(dst, p.Pauses)
	dst = wire.AppendUint64s(dst, p.Gone)
	if len(p.Few) > 0 {
		dst = appendRemovals(dst, p.Few)
	}
	return dst
}

// DecodeProspect decodes the output of [Prospect.Append] and rejects any other input.
func DecodeProspect(b []byte) (Prospect, error) {
	p, err := decodeProspect(wire.NewReader(b))
	if err != nil {
		return Prospect{}, fmt.Errorf("decode prospect: %w", err)
	}
	return p, nil
}

func decodeProspect(r *wire.Reader) (p Prospect, err error) {
	if v := r.Byte(); v != prospectEncoding && r.Err() == nil {
		return p, fmt.Errorf("%w (version %d)", ErrEncoding, v)
	}
	if proposed := r.Bytes(maxLayoutLen); len(proposed) > 0 {
		if p.Proposed, err = DecodeLayout(proposed); err != nil {
			return p, err
		}
	}
	p.Pauses = r.Uvarint()
	p.Gone = wire.ReadUint64s[kv.NodeID](r, MaxGone)
	p.Few = readRemovals(r)
	if err := r.Close(); err != nil {
		return p, err
	}
	if !isAscending(p.Gone) || len(p.Gone) > 0 && p.Gone[0] == 0 || p.Proposed == nil && p.Pauses > 0 {
		return p, errors.Join(errors.New("invalid list of gone nodes, or a pause count without a proposal"), wire.ErrBadValue)
	}
	return p, p.checkRemovals()
}
