package antientropy

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// Everything here is pure: from what two nodes said of their trees and leaves,
// where they differ.

// leafDiff is a leaf in which the trees of this node and its peer differ.
type leafDiff struct {
	sharedPartition

	leaf        uint8
	localCount  int // records here, when the site was found
	remoteCount int // about as many are at the peer
}

// partRecords is how many records a listing holds at most, if their number is
// as it was when the site was found; four times as many fit into a message.
const partRecords = maxDigests / 4

// splitIntoRanges cuts the site into what can be listed at once.
func (s leafDiff) splitIntoRanges() []keyRange {
	records := max(s.localCount, s.remoteCount)
	slicing := uint8(0)
	if records > partRecords {
		slicing = min(maxBits, uint8(bits.Len(uint(records/partRecords))))
	}
	out := make([]keyRange, 1<<slicing)
	for i := range out {
		part := Part{Partition: s.partition, Leaf: s.leaf, Bits: slicing, Index: uint32(i)}
		out[i] = keyRange{part: part, minN: s.minN, records: records >> slicing}
	}
	return out
}

// treeDiff is one partition on its way down the trees.
type treeDiff struct {
	sharedPartition

	window Window
	count  uint64         // of the peer's records
	local  merkle.Tree    // of this node, as of when the peer was compared with
	remote merkle.Summary // the nodes beneath the peer's root
	inner  []uint8        // where they differ from this node's
}

// newTreeDiff compares the nodes beneath the roots.
func newTreeDiff(s sharedPartition, w Window, mine merkle.Tree, d PartitionDiff) *treeDiff {
	return &treeDiff{sharedPartition: s, window: w, count: d.Count, local: mine, remote: d.Inner, inner: w.applyMask(mine.Inner()).Diff(d.Inner)}
}

// nonEmptyLeaves returns the leaves, rising, that are not empty at the peer, as far as
// the inner nodes tell, as if all were empty here.
func (c *treeDiff) nonEmptyLeaves() []leafDiff {
	var diffs []leafDiff
	for leaf := range merkle.Leaves {
		if c.remote[leaf/merkle.Fanout] != 0 {
			diffs = append(diffs, leafDiff{sharedPartition: c.sharedPartition, leaf: uint8(leaf), remoteCount: c.recordsPerLeaf()})
		}
	}
	return diffs
}

// recordsPerLeaf is how many records the peer has in a leaf, about.
func (c *treeDiff) recordsPerLeaf() int { return int((c.count + merkle.Leaves - 1) / merkle.Leaves) }

// differingLeaves returns the leaves that differ, rising, given the peer's children of
// the inner nodes that differ, in their order.
func (c *treeDiff) differingLeaves(children []merkle.Summary) []leafDiff {
	var out []leafDiff
	for n, i := range c.inner {
		for _, at := range c.window.applyMask(c.local.Children(i)).Diff(children[n]) {
			leaf := i*merkle.Fanout + at
			out = append(out, leafDiff{c.sharedPartition, leaf, int(c.local[leaf].Count), c.recordsPerLeaf()})
		}
	}
	return out
}

// batchOfTrees returns of how many of the partitions one message asks for the
// leaves: at least one.
func batchOfTrees(list []*treeDiff) int {
	asked := 0
	for i, c := range list {
		if asked += len(c.inner); i > 0 && asked > childrenBatch {
			return i
		}
	}
	return len(list)
}

// batchOfLeaves returns how many of the sites one call streams, which is to bring so many
// records: at least one.
func batchOfLeaves(diffs []leafDiff, most int) int {
	records := 0
	for i, s := range diffs {
		if records += s.remoteCount; i > 0 && records > most {
			return i
		}
	}
	return len(diffs)
}

// countSamePartition returns how many of the sites, from the first on, are in its
// partition.
func countSamePartition(diffs []leafDiff) int {
	for i, s := range diffs {
		if s.partition != diffs[0].partition {
			return i
		}
	}
	return len(diffs)
}

// newListing is what is told of entries, which are sorted. One that has outgrown a
// message is cut: what is not told of seems to differ, is pulled, and is found
// to be held.
func newListing(p Part, own []Entry) Listing {
	own = own[:min(len(own), maxDigests)]
	l := Listing{Part: p, Digests: make([]uint64, len(own))}
	for i, e := range own {
		l.Digests[i] = e.Digest
	}
	return l
}

func compareEntries(a, b Entry) int {
	return cmp.Or(cmp.Compare(a.Digest, b.Digest), a.Key.Compare(b.Key))
}

// keyDiff is a key whose records differ.
type keyDiff struct {
	at           keyRange // where its digests were compared
	key          kv.Key
	localDigest  uint64 // digest of this node's record; zero: it has none
	remoteDigest uint64 // of the peer's; zero: it has none, or did not say

	localClock, remoteClock vclock.Clock // none: not known

	pulled bool // this node holds all that the peer does
	pushed bool // the peer holds all that this node does
}

// keyRange is a part in which keys are compared.
type keyRange struct {
	part    Part
	minN    uint8 // the smallest n_max that is compared
	records int   // how many it held, about, on the side that has more
}

// newKeyDiffs returns the keys in which own, sorted by digest, differs from what
// the peer says of its records, sorted by key.
func newKeyDiffs(at keyRange, own []Entry, c PartDiff) []keyDiff {
	out := make([]keyDiff, 0, len(c.Unknown)+len(c.Extra))
	for _, i := range c.Unknown {
		if int(i) < len(own) {
			out = append(out, keyDiff{at: at, key: own[i].Key, localDigest: own[i].Digest, localClock: own[i].Clock})
		}
	}
	for _, e := range c.Extra {
		out = append(out, keyDiff{at: at, key: e.Key, remoteDigest: e.Digest, remoteClock: e.Clock})
	}
	slices.SortStableFunc(out, func(a, b keyDiff) int { return a.key.Compare(b.key) })
	return combineSameKeys(out)
}

// combineSameKeys makes one of two neighbours that speak of one key.
func combineSameKeys(list []keyDiff) []keyDiff {
	out := list[:0]
	for _, d := range list {
		if n := len(out); n > 0 && out[n-1].key == d.key {
			out[n-1] = out[n-1].combineWith(d)
			continue
		}
		out = append(out, d)
	}
	return out
}

// combineWith returns what d and e, one from each side, say of the key together.
func (d keyDiff) combineWith(e keyDiff) keyDiff {
	if e.localDigest != 0 {
		d.localDigest, d.localClock = e.localDigest, e.localClock
	}
	if e.remoteDigest != 0 {
		d.remoteDigest, d.remoteClock = e.remoteDigest, e.remoteClock
	}
	return d
}

// peerIsBehind reports that the peer has, by the clocks, seen nothing that this node
// has not: there is nothing to take. Should it hold more all the same, as a
// larger n_max, its record differs still when it was given this node's.
func (d keyDiff) peerIsBehind() bool {
	return len(d.remoteClock) > 0 && d.localClock.Dominates(d.remoteClock) && !d.remoteClock.Dominates(d.localClock)
}

// batchOfRanges returns how many of the places fit into one message, which is to list so many
// records: at least one.
func batchOfRanges(list []keyRange, most int) int {
	records := 0
	for i, p := range list {
		if records += p.records; i > 0 && (i == min(listParts, most) || records > most) {
			return i
		}
	}
	return len(list)
}

// withLocalRecord returns the discord as it is when this node holds that record of the key.
func (d keyDiff) withLocalRecord(r kv.Record, digest uint64) keyDiff {
	d.localDigest, d.localClock = digest, r.Clock
	if r.Absent() || r.NMax < d.at.minN {
		d.localDigest, d.localClock = 0, nil
	}
	d.pushed = d.localDigest == d.remoteDigest
	return d
}

// lookupCost is what it costs to look up one record, in records that are scanned.
const lookupCost = 16

// batchForLookup returns how many discords, from the first on, are in its leaf, if that is
// so large that it is cheaper to look them up than to scan it, and else zero.
func batchForLookup(list []keyDiff) int {
	at, n := list[0].at, 1
	for n < len(list) && list[n].at.part.Partition == at.part.Partition && list[n].at.part.Leaf == at.part.Leaf {
		n++
	}
	if n*lookupCost > at.records<<at.part.Bits {
		return 0
	}
	return n
}

// batchForScan returns how many of the discords are looked up by one scan: all of some
// places.
func batchForScan(list []keyDiff) int {
	places := rangesOf(list[:batchOfKeyDiffs(list)])
	last := places[batchOfRanges(places, listRecords)-1]
	n := 1
	for n < len(list) && (list[n].at == last || list[n-1].at != last) {
		n++
	}
	return n
}

// stillDiffers reports whether the records differ still, when d.here is what this node
// holds by now and held tells of digests whether the peer holds them: it holds
// what it held before, and not what is here.
func (d keyDiff) stillDiffers(held func(uint64) bool) bool {
	if d.localDigest == 0 && d.remoteDigest == 0 || d.localDigest == d.remoteDigest {
		return false
	}
	return (d.remoteDigest == 0 || held(d.remoteDigest)) && (d.localDigest == 0 || !held(d.localDigest))
}

// rangesOf returns where the discords are, in their order.
func rangesOf(list []keyDiff) []keyRange {
	var out []keyRange
	for i, d := range list {
		if i == 0 || list[i-1].at != d.at {
			out = append(out, d.at)
		}
	}
	return out
}

// probeListings returns the digests of both sides, place by place.
func probeListings(list []keyDiff) []Listing {
	var out []Listing
	for i, d := range list {
		if i == 0 || list[i-1].at != d.at {
			out = append(out, Listing{Part: d.at.part})
		}
		l := &out[len(out)-1]
		for _, digest := range []uint64{d.localDigest, d.remoteDigest} {
			if digest != 0 {
				l.Digests = append(l.Digests, digest)
			}
		}
	}
	for _, l := range out {
		slices.Sort(l.Digests)
	}
	return out
}

// batchOfKeyDiffs returns how many of the discords one message asks about again:
// all of some places, and at least those of one.
func batchOfKeyDiffs(list []keyDiff) int {
	places := 1
	for i := 1; i < len(list); i++ {
		if list[i].at == list[i-1].at {
			continue
		}
		if places++; places > listParts || i > listRecords {
			return i
		}
	}
	return len(list)
}
