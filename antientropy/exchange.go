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
	compareShares = 1 << 10 // partitions compared by one message
	childrenAsked = 1 << 11 // inner nodes asked for by one message
	looksRecords  = 1 << 14 // records listed by one message
	looksParts    = 1 << 10 // parts listed by one message
	looksFound    = 1 << 15 // discords found before they are looked at again
	pullKeys      = 256     // keys pulled, or nudged about, by one call
	streamRecords = 1 << 14 // records, about, that one call streams
	restedRecords = 1 << 9  // records listed by one message, or streamed, where rests follow
)

// verdict is what an exchange found out about a partition.
type verdict uint8

// The verdicts, from good to bad: a partition has the worst of its leaves.
const (
	same       verdict = iota // nothing differed, writes under way apart
	healed                    // all that differed was merged on both sides
	left                      // it differs, and is not for this exchange: the peer comes for it itself, say
	unfinished                // it may differ still
)

// errOutdated says that hints are on their way: what was found to differ may have
// been healed by now, and is found anew once they have come.
var errOutdated = errors.New("hints are on their way")

// errRestarted ends an exchange with a peer that started again meanwhile.
var errRestarted = errors.New("the peer was restarted during the exchange")

// exchange is one conversation with one peer over at most [compareShares]
// partitions. It is used by one goroutine.
type exchange struct {
	*Exchanger

	peer   kv.NodeID
	land   *territory
	shares []share // by partition
	// eager is set where this node has to become whole: it takes all that
	// differs at the first look, and gives nothing.
	eager  bool
	sift   bool   // find out only which are the same
	bucket string // heal only keys of this one; "": all
	window Window

	patience time.Time // until when hints are waited for
	differed []uint16  // partitions whose roots were not the same, rising
	verdicts []verdict // of the shares; final when run returns
	notes    []verdict // of the shares that differed, so far
	starts   uint64    // the number of the peer's start, once met
	met      bool
	tally    tally
	scratch  []byte
}

// tally is what an exchange counted.
type tally struct {
	differ, healed uint64 // keys
	records, bytes uint64 // streamed by leaves
	compared       uint64 // bytes of messages that compare, both ways
}

// run compares the shares and heals them. What verdicts says by then holds also
// if it fails.
func (e *exchange) run(ctx context.Context) error {
	e.verdicts = make([]verdict, len(e.shares))
	for i := range e.verdicts {
		e.verdicts[i] = unfinished
	}
	if e.sift {
		_, err := e.compare(ctx)
		return err
	}
	list, err := e.compareAndHeal(ctx)
	if err == nil && e.eager && len(list) > 0 {
		_, err = e.askRoots(ctx) // tells whether the peer started again meanwhile
	}
	if err != nil {
		return err
	}
	for _, c := range list {
		i := e.index(c.partition)
		e.verdicts[i] = e.notes[i]
	}
	return nil
}

// compareAndHeal heals the partitions that differ, and returns them. Whatever
// hints bring meanwhile is left to them, for as long as between two exchanges.
func (e *exchange) compareAndHeal(ctx context.Context) ([]*canvass, error) {
	for e.patience = time.Now().Add(e.Every); ; {
		e.notes, e.differed = make([]verdict, len(e.shares)), nil
		list, err := e.compare(ctx)
		if err == nil {
			err = e.healPartitions(ctx, list)
		}
		if !errors.Is(err, errOutdated) {
			return list, err
		}
		for e.current() != nil {
			if e.View().Digest() != e.land.digest {
				return nil, ErrView
			}
			if err := deadline.Sleep(ctx, firstPause); err != nil {
				return nil, err
			}
		}
	}
}

// current returns errOutdated while hints are waited for. Who has to become whole
// waits for none.
func (e *exchange) current() error {
	if !e.eager && e.Replaying() && time.Now().Before(e.patience) {
		return errOutdated
	}
	return nil
}

// compare returns the partitions that differ and are to be healed; the verdict
// on the others is final.
func (e *exchange) compare(ctx context.Context) ([]*canvass, error) {
	reply, err := e.askRoots(ctx)
	if err != nil {
		return nil, err
	}
	for i := range e.verdicts {
		e.verdicts[i] = same
	}
	var list []*canvass
	for _, d := range reply.Differ {
		e.differed = append(e.differed, d.Partition)
		i := e.index(d.Partition)
		if i < 0 {
			return nil, fmt.Errorf("%w: partition %d was not asked for", errBadMessage, d.Partition)
		}
		mine := e.Node.Tree(d.Partition, e.shares[i].least)
		if e.eager && d.Count == 0 {
			continue // there is nothing to take
		}
		if _, comes := slices.BinarySearch(reply.Behind, d.Partition); comes && e.awaits(d.Partition, mine.Count(), d.Count) {
			e.verdicts[i] = left
			continue
		}
		e.verdicts[i] = unfinished
		list = append(list, newCanvass(e.shares[i], e.window, mine, d))
	}
	return list, nil
}

// awaits reports whether a peer that is about to merge a partition from this node is to do
// so first, by how many records the two hold. Of two nodes that both have to become whole
// one goes on.
func (e *exchange) awaits(partition uint16, here, there uint64) bool {
	switch {
	case !e.eager || there < here/2:
		return true
	case here < there/2:
		return false
	}
	return e.rounds.isLate(partition, e.peer)
}

func (e *exchange) askRoots(ctx context.Context) (CompareReply, error) {
	req := CompareRequest{Fence: e.fence(), Window: e.window, Roots: make([]Root, len(e.shares))}
	for i, s := range e.shares {
		if i%yieldEvery == 0 {
			runtime.Gosched()
		}
		inner, _ := e.Node.Summary(s.partition, s.least)
		req.Roots[i] = Root{s.partition, inner.Node()}
	}
	reply, err := ask(ctx, e, e.Peers.Compare, req)
	if err == nil {
		err = e.meet(reply.Refusal, reply.Starts)
	}
	if err == nil && reply.Window != e.window {
		err = fmt.Errorf("%w: window %d where %d was asked for", errBadMessage, reply.Window, e.window)
	}
	return reply, err
}

// healPartitions begins with those of which this node has nothing.
func (e *exchange) healPartitions(ctx context.Context, list []*canvass) error {
	var partly []*canvass
	var listed []place
	for _, c := range list {
		if c.mine.Count() > 0 {
			partly = append(partly, c)
			continue
		}
		more, err := e.stream(ctx, c.filled())
		if err != nil {
			return err
		}
		listed = append(listed, more...)
	}
	if err := e.healKeys(ctx, listed); err != nil {
		return err
	}
	for len(partly) > 0 {
		if err := e.current(); err != nil {
			return err
		}
		n := batchOfTrees(partly)
		sites, err := e.descend(ctx, partly[:n])
		if err != nil {
			return err
		}
		if err := e.healSites(ctx, sites); err != nil {
			return err
		}
		partly = partly[n:]
	}
	return nil
}

// descend finds the leaves that differ.
func (e *exchange) descend(ctx context.Context, list []*canvass) ([]site, error) {
	req := ChildrenRequest{Fence: e.fence(), Window: e.window}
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
	reply, err := ask(ctx, e, e.Peers.Children, req)
	if err == nil {
		err = e.meet(reply.Refusal, reply.Starts)
	}
	if err == nil && (len(reply.Children) != asked || reply.Window != e.window) {
		err = fmt.Errorf("%w: other inner nodes than were asked for", errBadMessage)
	}
	if err != nil {
		return nil, err
	}
	var sites []site
	children := reply.Children
	for _, c := range list {
		sites = append(sites, c.sites(children)...)
		children = children[len(c.inner):]
	}
	return sites, nil
}

// healSites streams the leaves that are empty here and compares the keys of
// the others.
func (e *exchange) healSites(ctx context.Context, sites []site) error {
	var listed []place
	for len(sites) > 0 {
		n := samePartition(sites)
		var empty []site
		for _, s := range sites[:n] {
			if s.here == 0 {
				empty = append(empty, s)
				continue
			}
			more, err := e.places(ctx, s)
			if err != nil {
				return err
			}
			listed = append(listed, more...)
		}
		more, err := e.stream(ctx, empty)
		if err != nil {
			return err
		}
		listed, sites = append(listed, more...), sites[n:]
	}
	return e.healKeys(ctx, listed)
}

// stream pulls all records of leaves of one partition. What cannot be streamed,
// because the peer cannot read some record of it, or because only one bucket is
// wanted, is to be listed.
func (e *exchange) stream(ctx context.Context, sites []site) (listed []place, err error) {
	for len(sites) > 0 {
		n := batchOfLeaves(sites, e.piece(streamRecords))
		if e.bucket != "" || e.streamOnce(ctx, sites[:n]) != nil {
			for _, s := range sites[:n] {
				listed = append(listed, s.places()...)
			}
		}
		sites = sites[n:]
	}
	return listed, ctx.Err()
}

func (e *exchange) streamOnce(ctx context.Context, sites []site) error {
	partition, leaves := sites[0].partition, make([]uint8, len(sites))
	for i, s := range sites {
		leaves[i] = s.leaf
	}
	return e.patiently(ctx, moveTimeouts*e.Timeout, func(ctx context.Context) error {
		records, bytes, err := e.Mover.PullLeaves(ctx, e.peer, partition, leaves)
		e.tally.records += uint64(records)
		e.tally.bytes += uint64(bytes)
		if err == nil {
			e.note(partition, healed)
		}
		return err
	})
}

// note makes the verdict on a partition that differs no better than v.
func (e *exchange) note(partition uint16, v verdict) {
	if i := e.index(partition); i >= 0 {
		e.notes[i] = max(e.notes[i], v)
	}
}

// index returns the place of a partition among the shares, -1 if it is none.
func (e *exchange) index(partition uint16) int {
	if i, ok := findShare(e.shares, partition); ok {
		return i
	}
	return -1
}

// meet checks that the peer takes part, and that it is the one of the replies
// before.
func (e *exchange) meet(r Refusal, starts uint64) error {
	if err := r.Err(); err != nil {
		return err
	}
	if e.met && e.starts != starts {
		return errRestarted
	}
	e.starts, e.met = starts, true
	return nil
}

func (e *exchange) fence() Fence { return Fence{View: e.land.digest, HashVersion: merkle.HashVersion} }

// A leaf that holds a large collection is not listed as a whole because one of its
// records differs: both nodes first sum up the digests in slices of it, and list those
// of which the sums differ.

const (
	manyRecords  = 1 << 10 // in a leaf, from which on it is summed up
	sliceRecords = 1 << 7  // about, in a slice
)

// slices is how a site of that many records is cut, in bits.
func (s site) slices() uint8 {
	return min(maxSummedBits, uint8(bits.Len(uint(max(s.here, s.there)/sliceRecords))))
}

// maxSummedBits bounds the sums of one reply, to 512 KiB.
const maxSummedBits = 16

// places returns what is to be listed of a site.
func (e *exchange) places(ctx context.Context, s site) ([]place, error) {
	if max(s.here, s.there) < manyRecords {
		return s.places(), nil
	}
	part := Part{Partition: s.partition, Leaf: s.leaf, Bits: s.slices()}
	var own []uint64
	err := e.inTurn(ctx, func() (err error) {
		own, err = sums(e.Node, part, s.least)
		return err
	})
	if err != nil {
		return s.places(), nil //nolint:nilerr // what is damaged is found by the listing
	}
	reply, err := ask(ctx, e, e.Peers.Slices, SlicesRequest{Fence: e.fence(), Part: part})
	switch {
	case err != nil:
		return nil, err
	case reply.Refusal == 0 && len(reply.Sums) == 0:
		return s.places(), nil
	}
	if err := e.meet(reply.Refusal, reply.Starts); err != nil {
		return nil, err
	}
	if len(reply.Sums) != len(own) {
		return nil, fmt.Errorf("%w: %d sums of %d slices", errBadMessage, len(reply.Sums), len(own))
	}
	var out []place
	for i := range own {
		if own[i] != reply.Sums[i] {
			part.Index = uint32(i)
			out = append(out, place{part: part, least: s.least, records: max(s.here, s.there) >> part.Bits})
		}
	}
	return out, nil
}

// healKeys compares the keys at the places and heals those that differ.
func (e *exchange) healKeys(ctx context.Context, list []place) error {
	for len(list) > 0 {
		found, rest, err := e.look(ctx, list, looksFound)
		if err != nil {
			return err
		}
		list = rest
		if e.eager {
			err = e.take(ctx, found)
		} else {
			err = e.lookAgain(ctx, found)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// lookAgain heals what still differs after a while: the rest were writes under
// way.
func (e *exchange) lookAgain(ctx context.Context, list []discord) error {
	if len(list) == 0 {
		return nil
	}
	if err := deadline.Sleep(ctx, e.SecondLook); err != nil {
		return err
	}
	if err := e.refresh(list); err != nil {
		return err
	}
	var lasting []discord
	for len(list) > 0 {
		n := batchOfDiscords(list)
		held, err := e.askHeld(ctx, list[:n])
		if err != nil {
			return err
		}
		for _, d := range list[:n] {
			if d.lasts(held) {
				lasting = append(lasting, d)
			}
		}
		list = list[n:]
	}
	return e.heal(ctx, e.chosen(lasting))
}

// askHeld asks which of the digests of both sides the peer holds by now.
func (e *exchange) askHeld(ctx context.Context, list []discord) (func(uint64) bool, error) {
	parts := listings(list)
	reply, err := e.askKeys(ctx, true, parts)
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

// askKeys asks about listings and returns an answer for each.
func (e *exchange) askKeys(ctx context.Context, held bool, parts []Listing) ([]Contrast, error) {
	reply, err := ask(ctx, e, e.Peers.Keys, KeysRequest{Fence: e.fence(), Held: held, Parts: parts})
	if err == nil {
		err = e.meet(reply.Refusal, reply.Starts)
	}
	if err == nil && len(reply.Parts) != len(parts) {
		err = fmt.Errorf("%w: %d parts where %d were asked for", errBadMessage, len(reply.Parts), len(parts))
	}
	return reply.Parts, err
}

// chosen leaves out the keys of which nobody asked that they be healed.
func (e *exchange) chosen(list []discord) []discord {
	return slices.DeleteFunc(list, func(d discord) bool {
		if e.bucket == "" || d.key.Bucket == e.bucket {
			return false
		}
		e.note(d.at.part.Partition, left)
		return true
	})
}

// look asks the peer which keys differ, place by place until enough are found;
// rest are the places that are left.
func (e *exchange) look(ctx context.Context, list []place, enough int) (found []discord, rest []place, err error) {
	for len(list) > 0 && len(found) < enough {
		if err := e.current(); err != nil {
			return nil, nil, err
		}
		n := batch(list, e.piece(looksRecords))
		some, err := e.lookOnce(ctx, list[:n])
		if err != nil {
			return nil, nil, err
		}
		found, list = append(found, some...), list[n:]
	}
	return found, list, nil
}

func (e *exchange) lookOnce(ctx context.Context, list []place) ([]discord, error) {
	parts := make([]Listing, len(list))
	var own [][]Entry
	err := e.inTurn(ctx, func() (err error) {
		own, err = e.entries(list)
		for i := range own {
			parts[i] = listing(list[i].part, own[i])
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	reply, err := e.askKeys(ctx, false, parts)
	if err != nil {
		return nil, err
	}
	var found []discord
	for i, c := range reply {
		found = append(found, discords(list[i], own[i], c)...)
		if c.Cut {
			e.note(list[i].part.Partition, unfinished)
		}
	}
	return found, nil
}

// entries returns what this node holds at each place, by digest.
func (e *exchange) entries(list []place) (own [][]Entry, failed error) {
	own = make([][]Entry, len(list))
	scanPlaces(e.Node, list, func(i int, held []Entry, err error) {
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
