package antientropy

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// Selection restricts a manual repair. The zero value selects all partitions that this node owns, and all of
// their replicas.
type Selection struct {
	Bucket    string    // repair only keys of this bucket; empty means all buckets
	Partition *uint16   // repair only this partition; nil means all partitions
	Node      kv.NodeID // compare only with this peer; zero means all peers
}

// Progress reports the progress of a manual repair.
type Progress struct {
	// Done and Total count the finished and the planned comparisons, each of one partition with one peer.
	// Total grows when partitions are compared a second time.
	Done, Total int
	Differ      uint64 // number of keys whose records differed between replicas
	Repaired    uint64 // number of differing keys that are now equal
}

// ErrNothingSelected is returned by [Exchanger.Repair] if this node shares none of the selected partitions
// with a selected peer.
var ErrNothingSelected = errors.New("this node shares none of the selected data with a peer: run the repair on one of its replicas")

// RepairError lists the peers with which a manual repair failed.
type RepairError struct{ Peers []PeerError }

// PeerError describes why a manual repair with one peer failed.
type PeerError struct {
	Peer       kv.NodeID
	Partitions int // number of partitions that were not compared or still differ
	Err        error
}

// Error implements error.
func (e *RepairError) Error() string { return errors.Join(e.Unwrap()...).Error() }

// Unwrap returns one [*PeerError] per failed peer.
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

// Unwrap returns the underlying error.
func (e *PeerError) Unwrap() error { return e.Err }

// Repair runs anti-entropy on the selected partitions immediately, and returns when it is done. It exchanges
// with each peer in turn. It then exchanges the partitions that differed with all peers again, so that a
// record found on one replica reaches all of them.
//
// Repair calls progress after each exchange. If it fails with some peers, it returns a [*RepairError]. Only
// one repair runs at a time, and concurrent calls wait.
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
	r.failed = nil // forget the errors of the first pass, because the second pass retries those partitions
	r.runRound(ctx, r.changedShares(list), AllBits)
	if len(r.failed) > 0 {
		return &RepairError{r.failed}
	}
	return nil
}

// manualRepair holds the state of one call to [Exchanger.Repair].
type manualRepair struct {
	*Exchanger

	ownership *ownershipMap
	bucket    string
	progress  func(Progress)
	status    Progress
	changed   []uint16    // partitions that differed from a peer's or whose repair did not finish, in ascending order
	failed    []PeerError // at most one error per peer
}

// selectShares returns, for each peer, the partitions that sel selects among those that both nodes replicate.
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

// changedShares selects the work for the second pass of a repair. For each peer in list, it keeps only the
// partitions in which the first pass found a difference with any peer.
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
		for shares := range slices.Chunk(n.shares, compareBatch) {
			r.exchangeWith(ctx, n.id, shares, w)
		}
	}
}

func (r *manualRepair) exchangeWith(ctx context.Context, peer kv.NodeID, shares []sharedPartition, w Window) {
	e := &exchange{
		Exchanger: r.Exchanger, purpose: forOperator, peer: peer, ownership: r.ownership, shares: shares, bucket: r.bucket, window: w,
	}
	err := r.runExchange(ctx, e)
	// A manual repair makes two passes. The first uses shortened hashes, so it can miss a difference.
	// Remember each partition whose roots differed, so that the second pass compares it with full hashes.
	for _, p := range e.differed {
		r.changed = insertSorted(r.changed, p)
	}
	unfinished := 0
	for i, v := range e.results {
		if v == resultUnfinished {
			r.changed = insertSorted(r.changed, shares[i].partition)
			unfinished++
		}
	}
	if err == nil && unfinished > 0 {
		err = errors.New("the replicas still differ: run the repair again")
	}
	if err != nil {
		r.recordFailure(peer, unfinished, err)
	}
	r.status.Done += len(shares) - unfinished
	r.status.Differ += e.stats.differ + e.stats.bulkRepaired
	r.status.Repaired += e.stats.repaired + e.stats.bulkRepaired
	r.progress(r.status)
}

// recordFailure adds to the number of partitions whose repair with peer has failed. It keeps only the first
// error of each peer.
func (r *manualRepair) recordFailure(peer kv.NodeID, partitions int, err error) {
	if last := len(r.failed) - 1; last >= 0 && r.failed[last].Peer == peer {
		r.failed[last].Partitions += partitions
		return
	}
	r.failed = append(r.failed, PeerError{Peer: peer, Partitions: partitions, Err: err})
}
