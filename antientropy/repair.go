package antientropy

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Selection says what to repair. The zero Selection is all that this node owns,
// with all other owners.
type Selection struct {
	Bucket    string    // heal only the keys of this one; "": of all
	Partition *uint16   // only this one; nil: all
	Node      kv.NodeID // only with this one; zero: with all
}

// Progress is how far a repair is.
type Progress struct {
	Peer        kv.NodeID // with which it has just exchanged
	Done, Total int       // partitions times peers, compared and to be; Total grows when some are looked at again
	Differ      uint64    // keys that were found to differ
	Healed      uint64    // of these, the ones that are the same now
	Streamed    uint64    // records that came as whole leaves
}

// ErrNothingSelected is the error of a repair of what this node does not own or
// does not share with the node selected.
var ErrNothingSelected = errors.New("this node shares nothing of that with another: ask one of the owners")

// RepairError says with which peers a repair was not done.
type RepairError struct{ Peers []PeerError }

// PeerError is what kept partitions from being compared with a peer.
type PeerError struct {
	Peer       kv.NodeID
	Partitions int // that were not compared, or differ still
	Err        error
}

// Error implements error.
func (e *RepairError) Error() string { return errors.Join(e.Unwrap()...).Error() }

// Unwrap returns what [errors.Is] and [errors.As] look through.
func (e *RepairError) Unwrap() []error {
	out := make([]error, len(e.Peers))
	for i := range e.Peers {
		out[i] = &e.Peers[i]
	}
	return out
}

// Error implements error.
func (e *PeerError) Error() string {
	return fmt.Sprintf("node %v, %d partitions: %v", e.Peer, e.Partitions, e.Err)
}

// Unwrap returns what kept them from it.
func (e *PeerError) Unwrap() error { return e.Err }

// Repair exchanges what is selected with its other owners now, one after the
// other, and once more with all of them where something differed: what one
// owner held, all of them hold then. It returns when that is done, and a
// [*RepairError] names the peers with which it was not. progress is called after
// each step. Only one repair runs at a time; others wait.
func (x *Exchanger) Repair(ctx context.Context, sel Selection, progress func(Progress)) error {
	select {
	case x.repairLock <- struct{}{}:
		defer func() { <-x.repairLock }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if !x.Node.Registered() {
		return ErrUnregistered
	}
	r := &manualRepair{Exchanger: x, ownership: x.ownerships.forView(x.View()), bucket: sel.Bucket, progress: progress}
	list := selectShares(r.ownership, sel)
	if len(list) == 0 {
		return ErrNothingSelected
	}
	r.runRound(ctx, list, 1)
	r.failed = nil // what failed in the first round is tried again
	r.runRound(ctx, r.changedShares(list), AllBits)
	if len(r.failed) > 0 {
		return &RepairError{r.failed}
	}
	return nil
}

// manualRepair is one call of Repair.
type manualRepair struct {
	*Exchanger

	ownership *ownershipMap
	bucket    string
	progress  func(Progress)
	status    Progress
	changed   []uint16    // rising: where not all was the same
	failed    []PeerError // each peer once
}

// selectShares returns the shares to exchange, by peer.
func selectShares(ownership *ownershipMap, sel Selection) []peerShares {
	var out []peerShares
	for _, n := range ownership.peers {
		if sel.Node != 0 && n.id != sel.Node {
			continue
		}
		if sel.Partition != nil {
			n.shares = pickShares(n.shares, []uint16{*sel.Partition})
		}
		if len(n.shares) > 0 {
			out = append(out, n)
		}
	}
	return out
}

// changedShares returns those of the shares where something differed with some peer.
func (r *manualRepair) changedShares(list []peerShares) []peerShares {
	var out []peerShares
	for _, n := range list {
		if n.shares = pickShares(n.shares, r.changed); len(n.shares) > 0 {
			out = append(out, n)
		}
	}
	return out
}

func (r *manualRepair) runRound(ctx context.Context, list []peerShares, w Window) {
	for _, n := range list {
		r.status.Total += len(n.shares)
	}
	for _, n := range list {
		r.status.Peer = n.id
		for shares := range slices.Chunk(n.shares, compareBatch) {
			r.exchangeWith(ctx, n.id, shares, w)
		}
	}
}

func (r *manualRepair) exchangeWith(ctx context.Context, peer kv.NodeID, shares []sharedPartition, w Window) {
	e := &exchange{Exchanger: r.Exchanger, peer: peer, ownership: r.ownership, shares: shares, bucket: r.bucket, window: w}
	err := r.runExchange(ctx, e)
	for _, p := range e.differed { // also where nothing was seen through the window
		r.changed = insertSorted(r.changed, p)
	}
	open := 0
	for i, v := range e.results {
		if v == resultUnfinished {
			r.changed = insertSorted(r.changed, shares[i].partition)
			open++
		}
	}
	if err == nil && open > 0 {
		err = errors.New("they differ still: repair again")
	}
	if err != nil {
		r.recordFailure(peer, open, err)
	}
	r.status.Done += len(shares) - open
	r.status.Differ += e.stats.differ
	r.status.Healed += e.stats.repaired
	r.status.Streamed += e.stats.records
	r.progress(r.status)
}

// recordFailure notes the first error with a peer.
func (r *manualRepair) recordFailure(peer kv.NodeID, partitions int, err error) {
	if last := len(r.failed) - 1; last >= 0 && r.failed[last].Peer == peer {
		r.failed[last].Partitions += partitions
		return
	}
	r.failed = append(r.failed, PeerError{Peer: peer, Partitions: partitions, Err: err})
}
