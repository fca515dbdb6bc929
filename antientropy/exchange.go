package antientropy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/bits"
	"runtime"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// Sizes of what is asked for at once. They keep a message at some hundred
// kilobytes, and what is found between two looks at some megabytes.
const (
	compareBatch     = 1 << 10 // partitions compared by one message
	childrenBatch    = 1 << 11 // inner nodes asked for by one message
	listRecords      = 1 << 14 // records listed by one message
	listParts        = 1 << 10 // parts listed by one message
	maxKeyDiffs      = 1 << 15 // discords found before they are looked at again
	pullKeys         = 256     // keys pulled, or nudged about, by one call
	streamRecords    = 1 << 14 // records, about, that one call streams
	throttledRecords = 1 << 9  // records listed by one message, or streamed, where rests follow
)

// syncResult is what an exchange found out about a partition.
type syncResult uint8

// The verdicts, from good to bad: a partition has the worst of its leaves.
const (
	resultEqual      syncResult = iota // nothing differed, writes under way apart
	resultRepaired                     // all that differed was merged on both sides
	resultSkipped                      // it differs, and is not for this exchange: the peer comes for it itself, say
	resultUnfinished                   // it may differ still
)

// errHintsInFlight says that hints are on their way: what was found to differ may have
// been healed by now, and is found anew once they have come.
var errHintsInFlight = errors.New("hints are on their way")

// errRestarted ends an exchange with a peer that started again meanwhile.
var errRestarted = errors.New("the peer was restarted during the exchange")

// exchange is one conversation with one peer over at most [compareBatch]
// partitions. It is used by one goroutine.
type exchange struct {
	*Exchanger

	peer      kv.NodeID
	ownership *ownershipMap
	shares    []sharedPartition // by partition
	// catchUp is set where this node has to become whole: it takes all that
	// differs at the first look, and gives nothing.
	catchUp   bool
	rootsOnly bool   // find out only which are the same
	bucket    string // heal only keys of this one; "": all
	window    Window

	hintDeadline   time.Time    // until when hints are waited for
	differed       []uint16     // partitions whose roots were not the same, rising
	results        []syncResult // of the shares; final when run returns
	partialResults []syncResult // of the shares that differed, so far
	peerStarts     uint64       // the number of the peer's start, once met
	hasPeerStarts  bool
	stats          exchangeStats
	scratch        []byte
}

// exchangeStats is what an exchange counted.
type exchangeStats struct {
	differ, repaired uint64 // keys
	records, bytes   uint64 // streamed by leaves
	comparedBytes    uint64 // bytes of messages that compare, both ways
}

// run compares the shares and heals them. What verdicts says by then holds also
// if it fails.
func (e *exchange) run(ctx context.Context) error {
	e.results = make([]syncResult, len(e.shares))
	for i := range e.results {
		e.results[i] = resultUnfinished
	}
	if e.rootsOnly {
		_, err := e.compareRoots(ctx)
		return err
	}
	list, err := e.compareAndRepair(ctx)
	if err == nil && e.catchUp && len(list) > 0 {
		_, err = e.requestRoots(ctx) // tells whether the peer started again meanwhile
	}
	if err != nil {
		return err
	}
	for _, c := range list {
		i := e.shareIndex(c.partition)
		e.results[i] = e.partialResults[i]
	}
	return nil
}

// compareAndRepair heals the partitions that differ, and returns them. Whatever
// hints bring meanwhile is left to them, for as long as between two exchanges.
func (e *exchange) compareAndRepair(ctx context.Context) ([]*treeDiff, error) {
	for e.hintDeadline = time.Now().Add(e.Every); ; {
		e.partialResults, e.differed = make([]syncResult, len(e.shares)), nil
		list, err := e.compareRoots(ctx)
		if err == nil {
			err = e.repairPartitions(ctx, list)
		}
		if !errors.Is(err, errHintsInFlight) {
			return list, err
		}
		for e.checkHints() != nil {
			if e.View().Digest() != e.ownership.digest {
				return nil, ErrView
			}
			if err := deadline.Sleep(ctx, firstPause); err != nil {
				return nil, err
			}
		}
	}
}

// checkHints returns errHintsInFlight while hints are waited for. Who has to become whole
// waits for none.
func (e *exchange) checkHints() error {
	if !e.catchUp && e.Replaying() && time.Now().Before(e.hintDeadline) {
		return errHintsInFlight
	}
	return nil
}

// compareRoots returns the partitions that differ and are to be healed; the verdict
// on the others is final.
func (e *exchange) compareRoots(ctx context.Context) ([]*treeDiff, error) {
	reply, err := e.requestRoots(ctx)
	if err != nil {
		return nil, err
	}
	for i := range e.results {
		e.results[i] = resultEqual
	}
	var list []*treeDiff
	for _, d := range reply.Differ {
		e.differed = append(e.differed, d.Partition)
		i := e.shareIndex(d.Partition)
		if i < 0 {
			return nil, fmt.Errorf("%w: partition %d was not asked for", errBadMessage, d.Partition)
		}
		mine := e.Node.Tree(d.Partition, e.shares[i].minN)
		if e.catchUp && d.Count == 0 {
			continue // there is nothing to take
		}
		if _, comes := slices.BinarySearch(reply.Behind, d.Partition); comes && e.peerGoesFirst(d.Partition, mine.Count(), d.Count) {
			e.results[i] = resultSkipped
			continue
		}
		e.results[i] = resultUnfinished
		list = append(list, newTreeDiff(e.shares[i], e.window, mine, d))
	}
	return list, nil
}

// peerGoesFirst reports whether a peer that is about to merge a partition from this node is to do
// so first, by how many records the two hold. Of two nodes that both have to become whole
// one goes on.
func (e *exchange) peerGoesFirst(partition uint16, localCount, remoteCount uint64) bool {
	switch {
	case !e.catchUp || remoteCount < localCount/2:
		return true
	case localCount < remoteCount/2:
		return false
	}
	return e.rounds.isNewOwner(partition, e.peer)
}

func (e *exchange) requestRoots(ctx context.Context) (CompareReply, error) {
	req := CompareRequest{Fence: e.newFence(), Window: e.window, Roots: make([]Root, len(e.shares))}
	for i, s := range e.shares {
		if i%yieldEvery == 0 {
			runtime.Gosched()
		}
		inner, _ := e.Node.Summary(s.partition, s.minN)
		req.Roots[i] = Root{s.partition, inner.Node()}
	}
	reply, err := callPeer(ctx, e, e.Peers.Compare, req)
	if err == nil {
		err = e.checkReply(reply.Refusal, reply.Starts)
	}
	if err == nil && reply.Window != e.window {
		err = fmt.Errorf("%w: window %d where %d was asked for", errBadMessage, reply.Window, e.window)
	}
	return reply, err
}

// repairPartitions begins with those of which this node has nothing.
func (e *exchange) repairPartitions(ctx context.Context, list []*treeDiff) error {
	var partly []*treeDiff
	var listed []keyRange
	for _, c := range list {
		if c.local.Count() > 0 {
			partly = append(partly, c)
			continue
		}
		more, err := e.streamLeaves(ctx, c.nonEmptyLeaves())
		if err != nil {
			return err
		}
		listed = append(listed, more...)
	}
	if err := e.repairRanges(ctx, listed); err != nil {
		return err
	}
	for len(partly) > 0 {
		if err := e.checkHints(); err != nil {
			return err
		}
		n := batchOfTrees(partly)
		diffs, err := e.diffLeaves(ctx, partly[:n])
		if err != nil {
			return err
		}
		if err := e.repairLeaves(ctx, diffs); err != nil {
			return err
		}
		partly = partly[n:]
	}
	return nil
}

// diffLeaves finds the leaves that differ.
func (e *exchange) diffLeaves(ctx context.Context, list []*treeDiff) ([]leafDiff, error) {
	req := ChildrenRequest{Fence: e.newFence(), Window: e.window}
	asked := 0
	for _, c := range list {
		if len(c.inner) > 0 {
			req.Trees = append(req.Trees, InnerNodes{c.partition, c.inner})
			asked += len(c.inner)
		}
	}
	if asked == 0 { // they became the same
		return nil, nil
	}
	reply, err := callPeer(ctx, e, e.Peers.Children, req)
	if err == nil {
		err = e.checkReply(reply.Refusal, reply.Starts)
	}
	if err == nil && (len(reply.Children) != asked || reply.Window != e.window) {
		err = fmt.Errorf("%w: other inner nodes than were asked for", errBadMessage)
	}
	if err != nil {
		return nil, err
	}
	var diffs []leafDiff
	children := reply.Children
	for _, c := range list {
		diffs = append(diffs, c.differingLeaves(children)...)
		children = children[len(c.inner):]
	}
	return diffs, nil
}

// repairLeaves streams the leaves that are empty here and compares the keys of
// the others.
func (e *exchange) repairLeaves(ctx context.Context, diffs []leafDiff) error {
	var listed []keyRange
	for len(diffs) > 0 {
		n := countSamePartition(diffs)
		var empty []leafDiff
		for _, s := range diffs[:n] {
			if s.localCount == 0 {
				empty = append(empty, s)
				continue
			}
			more, err := e.differingRanges(ctx, s)
			if err != nil {
				return err
			}
			listed = append(listed, more...)
		}
		more, err := e.streamLeaves(ctx, empty)
		if err != nil {
			return err
		}
		listed, diffs = append(listed, more...), diffs[n:]
	}
	return e.repairRanges(ctx, listed)
}

// streamLeaves pulls all records of leaves of one partition. What cannot be streamed,
// because the peer cannot read some record of it, or because only one bucket is
// wanted, is to be listed.
func (e *exchange) streamLeaves(ctx context.Context, diffs []leafDiff) (listed []keyRange, err error) {
	for len(diffs) > 0 {
		n := batchOfLeaves(diffs, e.batchLimit(streamRecords))
		if e.bucket != "" || e.streamBatch(ctx, diffs[:n]) != nil {
			for _, s := range diffs[:n] {
				listed = append(listed, s.splitIntoRanges()...)
			}
		}
		diffs = diffs[n:]
	}
	return listed, ctx.Err()
}

func (e *exchange) streamBatch(ctx context.Context, diffs []leafDiff) error {
	partition, leaves := diffs[0].partition, make([]uint8, len(diffs))
	for i, s := range diffs {
		leaves[i] = s.leaf
	}
	return e.retryWhileBusy(ctx, transferTimeoutFactor*e.Timeout, func(ctx context.Context) error {
		records, bytes, err := e.Mover.PullLeaves(ctx, e.peer, partition, leaves)
		e.stats.records += uint64(records)
		e.stats.bytes += uint64(bytes)
		if err == nil {
			e.noteResult(partition, resultRepaired)
		}
		return err
	})
}

// noteResult makes the verdict on a partition that differs no better than v.
func (e *exchange) noteResult(partition uint16, v syncResult) {
	if i := e.shareIndex(partition); i >= 0 {
		e.partialResults[i] = max(e.partialResults[i], v)
	}
}

// shareIndex returns the place of a partition among the shares, -1 if it is none.
func (e *exchange) shareIndex(partition uint16) int {
	if i, ok := findShare(e.shares, partition); ok {
		return i
	}
	return -1
}

// checkReply checks that the peer takes part, and that it is the one of the replies
// before.
func (e *exchange) checkReply(r Refusal, starts uint64) error {
	if err := r.Err(); err != nil {
		return err
	}
	if e.hasPeerStarts && e.peerStarts != starts {
		return errRestarted
	}
	e.peerStarts, e.hasPeerStarts = starts, true
	return nil
}

func (e *exchange) newFence() Fence {
	return Fence{View: e.ownership.digest, HashVersion: merkle.HashVersion}
}

// A leaf that holds a large collection is not listed as a whole because one of its
// records differs: both nodes first sum up the digests in slices of it, and list those
// of which the sums differ.

const (
	largeLeafRecords = 1 << 10 // in a leaf, from which on it is summed up
	sliceRecords     = 1 << 7  // about, in a slice
)

// sliceBits is how a site of that many records is cut, in bits.
func (s leafDiff) sliceBits() uint8 {
	return min(maxSummedBits, uint8(bits.Len(uint(max(s.localCount, s.remoteCount)/sliceRecords))))
}

// maxSummedBits bounds the sums of one reply, to 512 KiB.
const maxSummedBits = 16

// differingRanges returns what is to be listed of a site.
func (e *exchange) differingRanges(ctx context.Context, s leafDiff) ([]keyRange, error) {
	if max(s.localCount, s.remoteCount) < largeLeafRecords {
		return s.splitIntoRanges(), nil
	}
	part := Part{Partition: s.partition, Leaf: s.leaf, Bits: s.sliceBits()}
	var own []uint64
	err := e.runThrottled(ctx, func() (err error) {
		own, err = sumSlices(e.Node, part, s.minN)
		return err
	})
	if err != nil {
		return s.splitIntoRanges(), nil //nolint:nilerr // what is damaged is found by the listing
	}
	reply, err := callPeer(ctx, e, e.Peers.Slices, SlicesRequest{Fence: e.newFence(), Part: part})
	switch {
	case err != nil:
		return nil, err
	case reply.Refusal == 0 && len(reply.Sums) == 0:
		return s.splitIntoRanges(), nil
	}
	if err := e.checkReply(reply.Refusal, reply.Starts); err != nil {
		return nil, err
	}
	if len(reply.Sums) != len(own) {
		return nil, fmt.Errorf("%w: %d sums of %d slices", errBadMessage, len(reply.Sums), len(own))
	}
	var out []keyRange
	for i := range own {
		if own[i] != reply.Sums[i] {
			part.Index = uint32(i)
			out = append(out, keyRange{part: part, minN: s.minN, records: max(s.localCount, s.remoteCount) >> part.Bits})
		}
	}
	return out, nil
}

// repairRanges compares the keys at the places and heals those that differ.
func (e *exchange) repairRanges(ctx context.Context, list []keyRange) error {
	for len(list) > 0 {
		found, rest, err := e.diffKeys(ctx, list, maxKeyDiffs)
		if err != nil {
			return err
		}
		list = rest
		if e.catchUp {
			err = e.repairLocal(ctx, found)
		} else {
			err = e.recheckAndRepair(ctx, found)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// recheckAndRepair heals what still differs after a while: the rest were writes under
// way.
func (e *exchange) recheckAndRepair(ctx context.Context, list []keyDiff) error {
	if len(list) == 0 {
		return nil
	}
	if err := deadline.Sleep(ctx, e.SecondLook); err != nil {
		return err
	}
	if err := e.refreshLocal(list); err != nil {
		return err
	}
	var lasting []keyDiff
	for len(list) > 0 {
		n := batchOfKeyDiffs(list)
		held, err := e.recheckDigests(ctx, list[:n])
		if err != nil {
			return err
		}
		for _, d := range list[:n] {
			if d.stillDiffers(held) {
				lasting = append(lasting, d)
			}
		}
		list = list[n:]
	}
	return e.repairBothWays(ctx, e.filterBucket(lasting))
}

// recheckDigests asks which of the digests of both sides the peer holds by now.
func (e *exchange) recheckDigests(ctx context.Context, list []keyDiff) (func(uint64) bool, error) {
	parts := probeListings(list)
	reply, err := e.requestKeys(ctx, true, parts)
	if err != nil {
		return nil, err
	}
	unknown := make(map[uint64]bool)
	for i, c := range reply {
		for _, at := range c.Unknown {
			if int(at) < len(parts[i].Digests) {
				unknown[parts[i].Digests[at]] = true
			}
		}
	}
	return func(digest uint64) bool { return !unknown[digest] }, nil
}

// requestKeys asks about listings and returns an answer for each.
func (e *exchange) requestKeys(ctx context.Context, probeOnly bool, parts []Listing) ([]PartDiff, error) {
	reply, err := callPeer(ctx, e, e.Peers.Keys, KeysRequest{Fence: e.newFence(), Held: probeOnly, Parts: parts})
	if err == nil {
		err = e.checkReply(reply.Refusal, reply.Starts)
	}
	if err == nil && len(reply.Parts) != len(parts) {
		err = fmt.Errorf("%w: %d parts where %d were asked for", errBadMessage, len(reply.Parts), len(parts))
	}
	return reply.Parts, err
}

// filterBucket leaves out the keys of which nobody asked that they be healed.
func (e *exchange) filterBucket(list []keyDiff) []keyDiff {
	return slices.DeleteFunc(list, func(d keyDiff) bool {
		if e.bucket == "" || d.key.Bucket == e.bucket {
			return false
		}
		e.noteResult(d.at.part.Partition, resultSkipped)
		return true
	})
}

// diffKeys asks the peer which keys differ, place by place until enough are found;
// rest are the places that are left.
func (e *exchange) diffKeys(ctx context.Context, list []keyRange, enough int) (found []keyDiff, rest []keyRange, err error) {
	for len(list) > 0 && len(found) < enough {
		if err := e.checkHints(); err != nil {
			return nil, nil, err
		}
		n := batchOfRanges(list, e.batchLimit(listRecords))
		some, err := e.diffKeysBatch(ctx, list[:n])
		if err != nil {
			return nil, nil, err
		}
		found, list = append(found, some...), list[n:]
	}
	return found, list, nil
}

func (e *exchange) diffKeysBatch(ctx context.Context, list []keyRange) ([]keyDiff, error) {
	parts := make([]Listing, len(list))
	var own [][]Entry
	err := e.runThrottled(ctx, func() (err error) {
		own, err = e.localEntries(list)
		for i := range own {
			parts[i] = newListing(list[i].part, own[i])
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	reply, err := e.requestKeys(ctx, false, parts)
	if err != nil {
		return nil, err
	}
	var found []keyDiff
	for i, c := range reply {
		found = append(found, newKeyDiffs(list[i], own[i], c)...)
		if c.Truncated {
			e.noteResult(list[i].part.Partition, resultUnfinished)
		}
	}
	return found, nil
}

// localEntries returns what this node holds at each place, by digest.
func (e *exchange) localEntries(list []keyRange) (own [][]Entry, failed error) {
	own = make([][]Entry, len(list))
	scanRanges(e.Node, list, func(i int, held []Entry, err error) {
		if errors.Is(err, kv.ErrDamaged) {
			e.Suspect(list[i].part.Partition, list[i].part.Leaf)
			err = nil
		}
		failed = cmp.Or(failed, err)
		slices.SortFunc(held, compareEntries)
		own[i] = held
	})
	return own, failed
}
