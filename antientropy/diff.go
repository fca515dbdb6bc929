package antientropy

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/vclock"
)

// This file computes where two replicas differ, given their tree hashes and key listings. It performs no I/O.

// leafDiff is a Merkle leaf that differs between this node and the peer.
type leafDiff struct {
	sharedPartition

	leaf        uint8
	localCount  int // number of local records in the leaf when the Merkle trees were compared
	remoteCount int // estimated number of the peer's records in the leaf
	// remoteSurplus is how many more records the peer has in the whole partition.
	remoteSurplus int
	cannotStream  bool // a bulk transfer of the leaf has failed without progress
}

// treeDiff holds the state of the top-down comparison of one partition's Merkle trees.
type treeDiff struct {
	sharedPartition

	window Window
	count  uint64         // number of the peer's records in the partition
	local  merkle.Tree    // snapshot of the local Merkle tree, taken when the roots were compared
	remote merkle.Summary // the peer's hashes of the inner nodes below the root
	inner  []uint8        // indexes of the inner tree nodes whose local and remote hashes differ
}

// newTreeDiff compares the inner nodes of the local tree with those that the peer sent in d.
func newTreeDiff(s sharedPartition, w Window, local merkle.Tree, d PartitionDiff) *treeDiff {
	inner := w.applyMask(local.Inner()).Diff(d.Inner)
	return &treeDiff{sharedPartition: s, window: w, count: d.Count, local: local, remote: d.Inner, inner: inner}
}

// nonEmptyLeaves returns the Merkle leaves to fetch when this node has no records of the partition. These are
// all the leaves, in ascending order, below the peer's non-empty inner nodes.
func (c *treeDiff) nonEmptyLeaves() []leafDiff {
	var diffs []leafDiff
	for leaf := range merkle.Leaves {
		if c.remote[leaf/merkle.Fanout] != 0 {
			diffs = append(diffs, leafDiff{
				sharedPartition: c.sharedPartition, leaf: uint8(leaf), remoteCount: c.recordsPerLeaf(), remoteSurplus: int(c.count),
			})
		}
	}
	return diffs
}

// recordsPerLeaf returns the average number of records per leaf in the peer's Merkle tree, rounded up.
func (c *treeDiff) recordsPerLeaf() int { return int((c.count + merkle.Leaves - 1) / merkle.Leaves) }

// differingLeaves returns the leaves that differ, in ascending order. children holds the peer's leaf hashes
// for each inner node in c.inner.
func (c *treeDiff) differingLeaves(children []merkle.Summary) []leafDiff {
	var out []leafDiff
	surplus := int(c.count) - int(c.local.Count())
	for n, i := range c.inner {
		for _, at := range c.window.applyMask(c.local.Children(i)).Diff(children[n]) {
			leaf := i*merkle.Fanout + at
			out = append(out, leafDiff{
				sharedPartition: c.sharedPartition, leaf: leaf,
				localCount: int(c.local[leaf].Count), remoteCount: c.recordsPerLeaf(), remoteSurplus: surplus,
			})
		}
	}
	return out
}

// chooseStreamed divides the differing leaves of one partition into those to fetch in bulk and those to compare key by key. Empty
// leaves are always fetched in bulk. So are the emptiest of the others, as long as they hold at most spare records in total, which
// will then be transferred needlessly. A leaf with largeLeaf local records is never chosen, because dividing it finds the part
// that is missing. Both results keep the order of diffs.
func chooseStreamed(diffs []leafDiff, spare, largeLeaf int) (streamed, listed []leafDiff) {
	var chosen [merkle.Leaves]bool
	for _, s := range slices.SortedStableFunc(slices.Values(diffs), func(a, b leafDiff) int { return a.localCount - b.localCount }) {
		spare -= s.localCount
		chosen[s.leaf] = s.localCount == 0 || (spare >= 0 && s.localCount < largeLeaf)
	}
	for _, s := range diffs {
		if chosen[s.leaf] {
			streamed = append(streamed, s)
		} else {
			listed = append(listed, s)
		}
	}
	return streamed, listed
}

// batchOfTrees returns how many partitions from the start of list fit into one [ChildrenRequest]. The result
// is at least 1.
func batchOfTrees(list []*treeDiff) int {
	asked := 0
	for i, c := range list {
		if asked += len(c.inner); i > 0 && asked > childrenBatch {
			return i
		}
	}
	return len(list)
}

// batchOfLeaves returns how many leading elements of diffs to fetch in one call. The batch holds no more than
// `most` records, but always includes the first Merkle leaf.
func batchOfLeaves(diffs []leafDiff, most int) int {
	records := 0
	for i, s := range diffs {
		if records += s.remoteCount; i > 0 && records > most {
			return i
		}
	}
	return len(diffs)
}

// countSamePartition returns how many consecutive leaves at the start of diffs belong to the same partition.
func countSamePartition(diffs []leafDiff) int {
	for i, s := range diffs {
		if s.partition != diffs[0].partition {
			return i
		}
	}
	return len(diffs)
}

// newListing builds the list of record digests that this node sends to a peer for comparison. The entries
// must be sorted by digest. If they do not fit into one message, the list is truncated. That is harmless: at
// worst, this node pulls records that it already has.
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

// keyDiff is a key whose local and remote records differ.
type keyDiff struct {
	at           keyRange // the key range in which the difference was found
	key          kv.Key
	localDigest  uint64 // digest of the local record; zero if there is none
	remoteDigest uint64 // digest of the peer's record; zero if the peer reported none

	localClock, remoteClock vclock.Clock // vector clocks of the two records; empty if unknown

	pulled bool // the peer's record has been merged into the local one, or adds nothing to it
	pushed bool // the local record has been merged into the peer's, or does not need to be sent
}

// keyRange is a set of keys that is compared with a peer key by key: a Merkle leaf, or one span of a large leaf.
type keyRange struct {
	part    Part
	minN    uint8 // only records with at least this replication factor are compared, because both nodes store those
	records int   // estimated number of records in the range, on whichever of the two nodes has more
}

// newKeyDiffs returns the keys whose records differ between this node and the peer in one key range, sorted
// by key. The argument own holds the local entries, sorted by digest, and c is the peer's reply to their
// digests.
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

// combineSameKeys merges adjacent elements of list that have the same key.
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

// combineWith merges two entries for the same differing key. One of them describes the local record, and the
// other the peer's record.
func (d keyDiff) combineWith(e keyDiff) keyDiff {
	if e.localDigest != 0 {
		d.localDigest, d.localClock = e.localDigest, e.localClock
	}
	if e.remoteDigest != 0 {
		d.remoteDigest, d.remoteClock = e.remoteDigest, e.remoteClock
	}
	return d
}

// peerIsBehind reports whether the local record has a strictly newer vector clock than the peer's record. The
// peer's record is then not worth pulling. It may still hold a change that vector clocks do not track, such
// as a larger replication factor, but a later exchange finds that.
func (d keyDiff) peerIsBehind() bool {
	return len(d.remoteClock) > 0 && d.localClock.Dominates(d.remoteClock) && !d.remoteClock.Dominates(d.localClock)
}

// batchOfRanges returns how many leading elements of list to send in one message. The batch holds no more
// than listRecords records, but always includes the first key range.
func batchOfRanges(list []keyRange) int {
	records := 0
	for i, p := range list {
		if records += p.records; i > 0 && (i == listParts || records > listRecords) {
			return i
		}
	}
	return len(list)
}

// withLocalRecord returns a copy of d in which r is the local record.
func (d keyDiff) withLocalRecord(r kv.Record, digest uint64) keyDiff {
	d.localDigest, d.localClock = digest, r.Clock
	if r.Absent() || r.NMax < d.at.minN {
		d.localDigest, d.localClock = 0, nil
	}
	d.pushed = d.localDigest == d.remoteDigest
	return d
}

// lookupCost is the cost of looking up one record by key, as a multiple of the cost of reading one record in
// a scan.
const lookupCost = 16

// batchForLookup chooses between point lookups and a scan for rereading records. It considers the keys at the
// start of list that are in the same Merkle leaf and span. It returns their number if looking them up costs no more
// than that scan, and otherwise 0.
func batchForLookup(list []keyDiff) int {
	at, n := list[0].at, 1
	for n < len(list) && list[n].at.part.leafID() == at.part.leafID() && list[n].at.part.Span == at.part.Span {
		n++
	}
	if n*lookupCost > at.records {
		return 0
	}
	return n
}

// batchForScan returns how many leading elements of list one scan of the local store should reread. It never
// splits the keys of one [keyRange] across two batches.
func batchForScan(list []keyDiff) int {
	places := rangesOf(list[:batchOfKeyDiffs(list)])
	last := places[batchOfRanges(places)-1]
	n := 1
	for n < len(list) && (list[n].at == last || list[n-1].at != last) {
		n++
	}
	return n
}

// stillDiffers reports whether a key needs repair after a second look. It does if the peer still has the same
// record as at the first comparison, and the local record differs from that one. The callback reports whether
// the peer now has a record with a given digest. d.localDigest must be up to date.
func (d keyDiff) stillDiffers(held func(uint64) bool) bool {
	if d.localDigest == 0 && d.remoteDigest == 0 || d.localDigest == d.remoteDigest {
		return false
	}
	return (d.remoteDigest == 0 || held(d.remoteDigest)) && (d.localDigest == 0 || !held(d.localDigest))
}

// rangesOf returns the key ranges of the elements of list, in order and without consecutive duplicates.
func rangesOf(list []keyDiff) []keyRange {
	var out []keyRange
	for i, d := range list {
		if i == 0 || list[i-1].at != d.at {
			out = append(out, d.at)
		}
	}
	return out
}

// probeListings builds the request that checks whether keys still differ. For each key, it lists two digests:
// that of the local record, and that of the record which the peer had earlier. The peer's reply shows which
// of the two it has now. There is one Listing per [keyRange].
func probeListings(list []keyDiff) []Listing {
	var out []Listing
	for i, d := range list {
		if i == 0 || list[i-1].at != d.at { //nolint:gosec // i is positive here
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

// batchOfKeyDiffs returns how many differing keys from the start of list to check again with one message.
// Keys of the same key range stay in one batch. The peer reads each range again, so their sizes count too.
// The result is at least 1.
func batchOfKeyDiffs(list []keyDiff) int {
	places, records := 1, list[0].at.records
	for i := 1; i < len(list); i++ {
		if list[i].at == list[i-1].at {
			continue
		}
		records += list[i].at.records
		if places++; places > listParts || i > listRecords || records > listRecords {
			return i
		}
	}
	return len(list)
}
