package ring

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// Limits on the size of a [View].
const (
	MaxActive  = 1024    // maximum number of ring layouts in use at one time
	MaxRetired = 1 << 20 // maximum number of retired (out of use) ring layouts
)

// ErrViewFull is matched by the error for a change that would exceed [MaxActive] or [MaxRetired].
var ErrViewFull = errors.New("too many layouts in the view: " +
	"let the pending layout changes complete first, removing nodes that will not return")

// ErrUnknownLayout is matched by the error for an operation on a layout that the view does not contain.
var ErrUnknownLayout = errors.New("layout not in the view")

// ClusterError reports a layout or view that belongs to another cluster.
type ClusterError struct {
	Want, Got ClusterID
}

func (e *ClusterError) Error() string {
	return fmt.Sprintf("this is cluster %s, got a layout of cluster %s: clusters never merge; check the seed addresses", e.Want, e.Got)
}

// View is the set of ring layouts (assignments of partitions to nodes) that a node knows. Each is either
// active, that is, used to route requests, or retired. For a retired layout it keeps only the hash.
//
// A view only grows, through [View.Merge], so nodes that exchange views converge without a leader. The zero
// View is empty and belongs to no cluster. Views are immutable: methods that change a view return a new one.
type View struct {
	cluster ClusterID
	active  []*Layout // newest first, see compareAge
	retired []Hash    // sorted hashes of the retired layouts; never includes an active layout
	digest  uint64

	// The remaining fields are set only in the views that [View.Ahead] derives for background data transfer.
	gone     []kv.NodeID // sorted ids of the members that are permanently gone
	proposed *Layout     // the proposed next layout, which Ahead has added to active; nil if none
}

// newView builds a view in canonical form. It may modify the slices that it is given.
func newView(cluster ClusterID, known []*Layout, retired []Hash) (View, error) {
	slices.SortFunc(retired, compareHash)
	retired = slices.Compact(retired)
	known = slices.DeleteFunc(known, func(l *Layout) bool {
		_, gone := slices.BinarySearchFunc(retired, l.hash, compareHash)
		return gone
	})
	slices.SortFunc(known, compareAge)
	known = slices.CompactFunc(known, func(a, b *Layout) bool { return a.hash == b.hash })
	if len(known) > MaxActive || len(retired) > MaxRetired {
		return View{}, fmt.Errorf("%w (%d active, %d retired)", ErrViewFull, len(known), len(retired))
	}
	v := View{cluster: cluster, active: slices.Clip(known), retired: slices.Clip(retired)}
	v.digest = v.computeDigest()
	return v, nil
}

// compareAge orders layouts newest first: by version, then by hash.
func compareAge(a, b *Layout) int {
	if c := cmp.Compare(b.version, a.version); c != 0 {
		return c
	}
	return compareHash(b.hash, a.hash)
}

// computeDigest returns the hash of the view's content, or 0 for the zero View.
func (v View) computeDigest() uint64 {
	if v.cluster == (ClusterID{}) {
		return 0
	}
	b := make([]byte, 0, len(v.cluster)+8+len(Hash{})*(len(v.active)+len(v.retired)))
	b = append(b, v.cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(len(v.active)))
	for _, l := range v.active {
		b = append(b, l.hash[:]...)
	}
	for _, h := range v.retired {
		b = append(b, h[:]...)
	}
	return xxhash.Sum64(b)
}

// Cluster returns the id of the view's cluster, or the zero id if the view is empty.
func (v View) Cluster() ClusterID { return v.cluster }

// Active returns the ring layouts in use. There is more than one while the cluster rebalances, and a request
// must then reach its replicas in each of them. They are sorted newest first, by descending version and then
// by descending hash. The caller must not modify the slice.
func (v View) Active() []*Layout { return v.active }

// Retired returns the hashes of the ring layouts that are permanently unused, in ascending order. The caller
// must not modify the slice.
func (v View) Retired() []Hash { return v.retired }

// Knows reports whether the view contains the layout with the hash h, as active or as retired.
func (v View) Knows(h Hash) bool {
	return v.isRetired(h) || slices.ContainsFunc(v.active, func(l *Layout) bool { return l.hash == h })
}

func (v View) isRetired(h Hash) bool {
	_, ok := slices.BinarySearchFunc(v.retired, h, compareHash)
	return ok
}

// Digest returns a hash of the view. Every request between nodes carries it, so that the receiver can reject
// a request that was routed with different ring layouts than its own. Different views collide with a
// probability of 2^-64.
func (v View) Digest() uint64 { return v.digest }

// With returns v with the ring layout l added. It fails with a [*ClusterError] if l belongs to another
// cluster, and with [ErrViewFull] if v already has [MaxActive] active layouts.
func (v View) With(l *Layout) (View, error) {
	return v.Merge(View{cluster: l.cluster, active: []*Layout{l}})
}

// Retire returns v with the ring layout whose hash is h marked as permanently out of use. It fails with
// [ErrUnknownLayout] if v does not contain that layout, and with [ErrViewFull] if v already has [MaxRetired]
// retired layouts.
func (v View) Retire(h Hash) (View, error) {
	if !v.Knows(h) {
		return View{}, fmt.Errorf("retire %s: %w", h, ErrUnknownLayout)
	}
	return v.Merge(View{cluster: v.cluster, retired: []Hash{h}})
}

// Merge returns the union of two views. A layout that is retired in either view is retired in the result.
// Merge is commutative, associative and idempotent. It fails with a [*ClusterError] if the views belong to
// different clusters, and with [ErrViewFull] if the union is too large.
func (v View) Merge(other View) (View, error) {
	if v.cluster == (ClusterID{}) {
		v.cluster = other.cluster
	}
	if other.cluster != (ClusterID{}) && other.cluster != v.cluster {
		return View{}, &ClusterError{Want: v.cluster, Got: other.cluster}
	}
	return newView(v.cluster, slices.Concat(v.active, other.active), slices.Concat(v.retired, other.retired))
}

// Contains reports whether merging other into v would change nothing: v knows every layout of other, and has
// retired every layout that other has retired.
func (v View) Contains(other View) bool {
	for _, l := range other.active {
		if !v.Knows(l.hash) {
			return false
		}
	}
	return !slices.ContainsFunc(other.retired, func(h Hash) bool { return !v.isRetired(h) })
}

// IsRevertedBy reports whether other has withdrawn a layout that v has adopted (see [View.Withdraw]). That is so if other
// has retired that layout, and uses only older ones.
func (v View) IsRevertedBy(other View) bool {
	return slices.ContainsFunc(v.active, func(l *Layout) bool {
		return other.isRetired(l.hash) && (len(other.active) == 0 || l.version > other.Newest().version)
	})
}

// Overrules reports whether v has completed the change to a layout that old has withdrawn, and so has retired every layout
// that old uses. A merge of the two would lose the new layout, and may leave no active layout at all. old may omit the
// layouts that v has retired (see [View.Without]).
func (v View) Overrules(old View) bool {
	return v.IsRevertedBy(old) && !slices.ContainsFunc(old.active, func(l *Layout) bool { return !v.isRetired(l.hash) })
}

// Without returns a copy of v that omits each active layout for which has returns true. Use it to avoid
// sending a peer the layouts that the peer already has.
func (v View) Without(has func(Hash) bool) View {
	v.active = slices.DeleteFunc(slices.Clone(v.active), func(l *Layout) bool { return has(l.hash) })
	v.digest = v.computeDigest()
	return v
}

// viewEncoding is the version of the canonical encoding of a view. The fields are, in order:
//
//   - the encoding version (1 byte);
//   - the cluster id (16 bytes);
//   - the number of active layouts (varint), then each layout with a varint length prefix, newest first;
//   - the number of retired layouts (varint), then their hashes (16 bytes each), ascending.
const viewEncoding = 1

// Append appends the canonical encoding of the view to dst.
func (v View) Append(dst []byte) []byte {
	dst = append(dst, viewEncoding)
	dst = append(dst, v.cluster[:]...)
	dst = binary.AppendUvarint(dst, uint64(len(v.active)))
	for _, l := range v.active {
		dst = wire.AppendBytes(dst, l.Append(nil))
	}
	return appendHashes(dst, v.retired)
}

// DecodeView decodes the output of [View.Append] and rejects any other input. It verifies every layout as
// [DecodeLayout] does.
func DecodeView(b []byte) (View, error) {
	v, err := decodeView(wire.NewReader(b))
	if err != nil {
		return View{}, fmt.Errorf("decode view: %w", err)
	}
	return v, nil
}

func decodeView(r *wire.Reader) (View, error) {
	if v := r.Byte(); v != viewEncoding && r.Err() == nil {
		return View{}, fmt.Errorf("%w (version %d)", ErrEncoding, v)
	}
	cluster := ClusterID(r.Array16())
	known := make([]*Layout, r.Count(1, MaxActive))
	for i := range known {
		l, err := DecodeLayout(r.Bytes(maxLayoutLen))
		if err := cmp.Or(r.Err(), err); err != nil {
			return View{}, err
		}
		if l.cluster != cluster {
			return View{}, &ClusterError{Want: cluster, Got: l.cluster}
		}
		known[i] = l
	}
	retired := readHashes(r, MaxRetired)
	if err := r.Close(); err != nil {
		return View{}, err
	}
	return canonicalView(cluster, known, retired)
}

// canonicalView builds a view from decoded parts. It returns an error unless they are already in canonical
// form.
func canonicalView(cluster ClusterID, known []*Layout, retired []Hash) (View, error) {
	v, err := newView(cluster, slices.Clone(known), slices.Clone(retired))
	if err != nil {
		return View{}, err
	}
	if !slices.Equal(v.active, known) || !slices.Equal(v.retired, retired) {
		return View{}, fmt.Errorf("layouts are unsorted or duplicated: %w", wire.ErrBadValue)
	}
	if cluster == (ClusterID{}) && len(known)+len(retired) > 0 {
		return View{}, fmt.Errorf("layouts without a cluster id: %w", wire.ErrBadValue)
	}
	return v, nil
}
