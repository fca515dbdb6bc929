package peer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/ring"
)

// Merger merges pulled records into this node's store.
type Merger interface {
	// MergeAndCount merges records that another node has sent. The fence is the digest of the sender's ring
	// layouts; the merge is refused if this node's layouts differ. The result has one error, or nil, per
	// record, and counts the keys of which this node had no record before.
	MergeAndCount(ctx context.Context, fence uint64, parcels []kv.Parcel,
		values func(ctx context.Context, key kv.Key, v kv.Version) ([]byte, error)) (errs []error, added int)
	// Sync returns once all merged records are on disk.
	Sync(ctx context.Context) error
	// Parcels returns one page of this node's encoded records for the given keys. See [Source.Parcels].
	Parcels(fence uint64, keys []kv.Key, fallback bool) (parcels []kv.Parcel, taken int, err error)
	// RepairValue overwrites the stored copy of a large value (one stored outside its record), and returns
	// once the new copy is durable.
	RepairValue(ctx context.Context, key kv.Key, v kv.Version, data []byte) error
	// Capacity returns the number of keys that the node would accept for repair right now.
	Capacity() int
}

// Views gives access to this node's view, which is the set of cluster layouts that it knows.
type Views interface {
	View() ring.View
	// Learn merges a peer's ring layouts into this node's, and returns once the result is durable.
	Learn(v ring.View) error
}

// Limits for pulling records from other nodes.
const (
	pullRounds  = 3 // attempts per key, in case the key changes during the pull
	maxPullKeys = 1 << 10
	maxRepairs  = 4
	// maxLeafBytes is the amount of data after which PullLeaves requests no more pages, so that a leaf of any size fits the timeouts.
	maxLeafBytes = 2 << 20
	viewRounds   = 3 // number of attempts at a request, in case the peer rejects it because it knows different ring layouts
	// busyPause is the retry delay that a briefly overloaded node asks for.
	busyPause = 100 * time.Millisecond
	// fullPause is the retry delay that a node asks for when it cannot accept records for a while, for
	// example because its disk is full.
	fullPause = 500 * time.Millisecond
)

var errSelfPull = errors.New("a node cannot pull records from itself")

// Pull fetches the records of keys from another node, the source, and merges them into the local store. If
// fallback is set, it includes the records that the source holds for other replicas in a sloppy quorum. A
// node may pull from itself only with fallback set, to merge such records into its own data.
//
// In the result, held[i] is true if this node now durably stores everything that the source has for keys[i].
// It is false in these cases:
//
//   - The source cannot read the key.
//   - This node does not own the key.
//   - The source has missed a round of tombstone garbage collection, and cannot catch up because it is still
//     starting.
//   - An error ended the pull before the key was tried.
//
// If this node or the source is busy, the error is a [*kv.Error] with [kv.CodeOverloaded] and a retry delay.
func (c *Client) Pull(ctx context.Context, from kv.NodeID, keys []kv.Key, fallback bool) (held []bool, err error) {
	if from == c.self && !fallback {
		return make([]bool, len(keys)), errSelfPull
	}
	p := pull{Client: c, from: from, fallback: fallback}
	held, err = p.pullKeys(ctx, keys)
	return held, p.syncMerged(ctx, held, err)
}

// pullKeys pulls the records of the given keys. It makes up to pullRounds attempts for each key.
func (p *pull) pullKeys(ctx context.Context, keys []kv.Key) (held []bool, err error) {
	held = make([]bool, len(keys))
	left := make([]int, len(keys))
	for i := range left {
		left[i] = i
	}
	for range pullRounds {
		if left, err = p.runRound(ctx, keys, left, held); err != nil || len(left) == 0 {
			break
		}
	}
	return held, err
}

// pull holds the state of one call to Pull or PullLeaves.
type pull struct {
	*Client

	from     kv.NodeID
	fallback bool
	// numbers lists, sorted by partition, the rounds of tombstone garbage collection that the remote node has
	// missed. The next request passes them on, so that the remote node can catch up.
	numbers []PartitionNumber
	bytes   atomic.Int64 // total size of the records and values received
	added   int          // merged keys of which this node had no record
	merged  bool         // a record has been merged, so the store needs a sync
}

// syncMerged syncs the merged records to disk. If that fails, it sets all of held to false, because no key is
// then known to be stored.
func (p *pull) syncMerged(ctx context.Context, held []bool, err error) error {
	if !p.merged {
		return err
	}
	syncErr := p.merger.Sync(ctx)
	if syncErr != nil {
		clear(held)
	}
	return cmp.Or(err, syncErr)
}

// runRound makes one attempt to pull the remaining keys, whose indexes are in the argument left. It returns
// the indexes of the keys that are worth retrying. It stops at the first error that is not specific to one
// key.
func (p *pull) runRound(ctx context.Context, keys []kv.Key, left []int, held []bool) (retry []int, err error) {
	for len(left) > 0 {
		req := PullRequest{Reap: p.numbers, Fallback: p.fallback}
		for _, i := range left[:min(len(left), maxPullKeys)] {
			req.Keys = append(req.Keys, keys[i])
		}
		reply, errs, err := p.pullPage(ctx, req)
		if err != nil {
			return nil, err
		}
		if reply.Taken < 1 || reply.Taken > len(req.Keys) {
			return nil, fmt.Errorf("invalid pull reply from node %v: it covers %d of %d keys", p.from, reply.Taken, len(req.Keys))
		}
		parcels := reply.Parcels
		for _, i := range left[:reply.Taken] {
			if len(parcels) == 0 || parcels[0].Key != keys[i] {
				continue // the source cannot read this key
			}
			held[i] = errs[0] == nil
			if p.isRetryable(errs[0]) {
				retry = append(retry, i)
			}
			if err = fatalError(errs[0]); err != nil {
				return nil, err
			}
			parcels, errs = parcels[1:], errs[1:]
		}
		left = left[reply.Taken:]
	}
	return retry, nil
}

// pullPage fetches one page of records and merges it.
func (p *pull) pullPage(ctx context.Context, req PullRequest) (reply PullReply, errs []error, err error) {
	reply, digest, err := p.fetchPage(ctx, req)
	if err != nil {
		return PullReply{}, nil, err
	}
	return reply, p.mergeParcels(ctx, digest, reply.Parcels), nil
}

// fetchPage fetches one page of records. It also returns the digest of the ring layouts that applied when the
// page was read.
func (p *pull) fetchPage(ctx context.Context, req PullRequest) (reply PullReply, digest uint64, err error) {
	err = p.withAgreedView(func(f message.Fence) (err error) {
		req.Fence, digest = f, f.Digest
		if p.from == p.self {
			reply.Parcels, reply.Taken, err = p.merger.Parcels(digest, req.Keys, req.Fallback)
			return err
		}
		reply, err = sendViewOnceSync(p.Client, p.from, f, func(f message.Fence) (PullReply, error) {
			req.Fence = f
			endTrip := antientropy.BeginRoundTrip(ctx)
			defer endTrip()
			return callDecoded(ctx, p.Client, p.from, methodPull, req, DecodePullReply)
		})
		return err
	})
	return reply, digest, err
}

// mergeParcels merges the received records. The store rejects a record whose sender has missed a round of
// tombstone garbage collection. mergeParcels then adds the current round number to p.numbers, which the next
// request passes to the sender.
func (p *pull) mergeParcels(ctx context.Context, digest uint64, parcels []kv.Parcel) []error {
	errs, added := p.merger.MergeAndCount(ctx, digest, parcels, p.newValueFetcher(digest))
	p.added += added
	for i, err := range errs {
		p.bytes.Add(int64(len(parcels[i].Record)))
		if stale, ok := errors.AsType[*message.StaleReapError](err); ok {
			p.requireReapNumber(parcels[i].Key, stale.Number)
		}
		p.merged = p.merged || err == nil && len(parcels[i].Record) > 0
	}
	return errs
}

// newValueFetcher returns a function that fetches the large values of a page, which was read under the layouts with the given digest.
func (p *pull) newValueFetcher(digest uint64) func(context.Context, kv.Key, kv.Version) ([]byte, error) {
	return func(ctx context.Context, key kv.Key, v kv.Version) ([]byte, error) {
		req := message.ValueRequest{
			Fence: message.Fence{Digest: digest}, Key: key, Fallback: p.fallback,
			Dot: v.Dot, Length: v.Value.Length, Checksum: v.Value.Checksum,
		}
		endTrip := antientropy.BeginRoundTrip(ctx)
		data, err := p.Value(ctx, p.from, req)
		endTrip()
		p.bytes.Add(int64(len(data)))
		return data, err
	}
}

// requireReapNumber adds a tombstone garbage collection round to the next pull request. The node that serves
// the request must advance the key's partition to that round before reading records.
func (p *pull) requireReapNumber(key kv.Key, number uint64) {
	v := p.views.View()
	if v.Newest() == nil {
		return
	}
	partition := uint16(v.Partition(key.Hash()))
	i, known := slices.BinarySearchFunc(p.numbers, partition, func(n PartitionNumber, to uint16) int { return cmp.Compare(n.Partition, to) })
	if !known {
		p.numbers = slices.Insert(p.numbers, i, PartitionNumber{Partition: partition})
	}
	p.numbers[i].Number = max(p.numbers[i].Number, number)
}

// isRetryable reports whether pulling a key again may succeed. That is the case if its values were replaced
// during the fetch, if the ring layouts or the tombstone garbage collection round changed meanwhile, or if
// the first attempt discovered that the local record is damaged.
func (p *pull) isRetryable(err error) bool {
	return err != nil && !errors.Is(err, message.ErrNotOwner) && fatalError(err) == nil
}

// fatalCodes are the error codes of a node that currently accepts no records at all.
var fatalCodes = []kv.Code{kv.CodeOverloaded, kv.CodeDiskFull, kv.CodeNotReady}

// fatalError returns err if it ends the whole pull, because this node accepts no records or the context is
// done. It returns nil for an error that concerns only one key.
func fatalError(err error) error {
	if e, ok := errors.AsType[*kv.Error](err); ok && slices.Contains(fatalCodes, e.Code) {
		return err
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	return nil
}

// PullLeaves copies the records in some Merkle tree leaves from another node, and merges them into the local
// store. It copies only keys that this node owns, and fetches the next page while merging the current one.
// The leaves must be in ascending order. It starts behind the key after, and may stop early: see [antientropy.Mover].
//
// PullLeaves returns the number of records and bytes received, including large values. If it succeeds, all
// the records are on disk. A busy node causes the same error as in [Client.Pull].
func (c *Client) PullLeaves(
	ctx context.Context, from kv.NodeID, partition uint16, leaves []uint8, after kv.Key,
) (antientropy.Pulled, error) {
	if from == c.self {
		return antientropy.Pulled{}, errSelfPull
	}
	p := &leafPull{pull: pull{Client: c, from: from}, pages: make(chan page, 1)}
	pages, cancel := context.WithCancel(ctx)
	p.startFetch(pages, PullRequest{Partition: partition, Leaves: leaves, After: after})
	err := p.run(pages)
	cancel()
	for ; p.inFlight > 0; p.inFlight-- {
		<-p.pages
	}
	return antientropy.Pulled{Records: p.records, Added: p.added, Bytes: int(p.bytes.Load()), Next: p.next}, p.syncMerged(ctx, nil, err)
}

// leafPull holds the state of one call to PullLeaves.
type leafPull struct {
	pull

	pages    chan page // fetched pages; buffered, so that the fetching goroutine never blocks on sending
	inFlight int
	records  int
	next     kv.Key // the last key of the last page, if more pages follow
}

// page is the result of one pull request: a reply or an error.
type page struct {
	req    PullRequest
	reply  PullReply
	digest uint64
	err    error
}

// startFetch requests a page in a new goroutine.
func (p *leafPull) startFetch(ctx context.Context, req PullRequest) {
	p.inFlight++
	go func() {
		got := page{req: req}
		got.reply, got.digest, got.err = p.fetchPage(ctx, req)
		p.pages <- got
	}()
}

func (p *leafPull) run(ctx context.Context) error {
	var damaged bool
	for p.inFlight > 0 {
		got := <-p.pages
		p.inFlight--
		if got.err != nil {
			return got.err
		}
		if got.reply.More {
			next, err := got.nextRequest()
			if err != nil {
				return fmt.Errorf("node %v: %w", p.from, err)
			}
			next.Reap = slices.Clone(p.numbers)
			if p.bytes.Load() < maxLeafBytes {
				p.startFetch(ctx, next)
			} else {
				p.next = next.After
			}
		}
		damaged = damaged || got.reply.Damaged
		if err := p.mergePage(ctx, got); err != nil {
			return err
		}
	}
	if damaged {
		return fmt.Errorf("node %v has damaged records in the requested leaves; its scrub will repair them", p.from)
	}
	return nil
}

// nextRequest returns the request for the page that follows g.
func (g page) nextRequest() (PullRequest, error) {
	if len(g.reply.Parcels) == 0 {
		return PullRequest{}, errors.New("invalid pull reply: the page is empty but not the last")
	}
	next := g.req
	next.After = g.reply.Parcels[len(g.reply.Parcels)-1].Key
	at := slices.Index(next.Leaves, next.After.Leaf())
	if at < 0 || next.After == g.req.After {
		return PullRequest{}, fmt.Errorf("invalid pull reply: the page ends with %v, which was not requested", next.After)
	}
	next.Leaves = next.Leaves[at:]
	return next, nil
}

// mergePage merges one page. Records that fail to merge are pulled again by key.
func (p *leafPull) mergePage(ctx context.Context, got page) error {
	var retry []kv.Key
	for i, err := range p.mergeParcels(ctx, got.digest, got.reply.Parcels) {
		switch fatal := fatalError(err); {
		case fatal != nil:
			return fatal
		case err == nil:
			p.records++
		case !errors.Is(err, message.ErrNotOwner):
			retry = append(retry, got.reply.Parcels[i].Key)
		}
	}
	if len(retry) == 0 {
		return nil
	}
	held, err := p.pullKeys(ctx, retry)
	if i := slices.Index(held, false); err == nil && i >= 0 {
		return fmt.Errorf("node %v sent a record of %v that this node could not merge", p.from, retry[i])
	}
	p.records += len(retry)
	return err
}

// PartitionPage is a page of another node's records that has not been merged.
type PartitionPage struct {
	Parcels    []kv.Parcel
	Fence      uint64 // digest of the layouts under which the page was read
	Next       kv.Key // the key behind which the next page begins, or zero at the end of the partition
	FetchValue func(context.Context, kv.Key, kv.Version) ([]byte, error)
}

// FetchPartitionPage fetches the records of a partition that this node owns, behind the key after. The other node first raises its
// reap number to the given one. It skips its damaged records.
func (c *Client) FetchPartitionPage(
	ctx context.Context, from kv.NodeID, partition uint16, after kv.Key, reap uint64,
) (PartitionPage, error) {
	p, got := &pull{Client: c, from: from}, page{req: PullRequest{Partition: partition, After: after}}
	for leaf := range merkle.Leaves {
		if after == (kv.Key{}) || leaf >= int(after.Leaf()) {
			got.req.Leaves = append(got.req.Leaves, uint8(leaf))
		}
	}
	if reap > 0 {
		got.req.Reap = []PartitionNumber{{Partition: partition, Number: reap}}
	}
	var next PullRequest
	if got.reply, got.digest, got.err = p.fetchPage(ctx, got.req); got.err == nil && got.reply.More {
		next, got.err = got.nextRequest()
	}
	return PartitionPage{Parcels: got.reply.Parcels, Fence: got.digest, Next: next.After, FetchValue: p.newValueFetcher(got.digest)}, got.err
}

// PullValue fetches a large value (one stored outside its record) from another node, and overwrites the local
// copy with it.
func (c *Client) PullValue(ctx context.Context, from kv.NodeID, key kv.Key, v kv.Version) error {
	if from == c.self {
		return errSelfPull
	}
	var data []byte
	err := c.withAgreedView(func(f message.Fence) (err error) {
		data, err = c.Value(ctx, from, message.ValueRequest{
			Fence: f, Key: key, Dot: v.Dot, Length: v.Value.Length, Checksum: v.Value.Checksum,
		})
		return err
	})
	if err != nil {
		return err
	}
	return c.merger.RepairValue(ctx, key, v, data)
}

// withAgreedView runs call with the digest of this node's ring layouts. If the peer knows different layouts,
// the two nodes exchange them and call is retried, for at most viewRounds attempts.
func (c *Client) withAgreedView(call func(message.Fence) error) (err error) {
	full := false
	for range viewRounds {
		v := c.views.View()
		f := message.Fence{Digest: v.Digest()}
		if full {
			f.Full = v.Append(nil)
		}
		err = call(f)
		stale, ok := errors.AsType[*message.StaleViewError](err)
		switch {
		case !ok:
			return err
		case v.Contains(stale.View):
			full = true
		default:
			if err := c.views.Learn(stale.View); err != nil {
				return fmt.Errorf("merge the peer's view: %w", err)
			}
		}
	}
	return err
}

// RequestRepair asks a target node (to) to pull at most 4096 keys from a source node (from), as [Client.Pull]
// does. The target may be this node. A zero source means this node.
//
// The results are:
//
//   - held: for each key, whether the target now durably stores everything that the source has.
//   - capacity: how many keys the target would accept next.
//   - pause: how long to wait before the next request, if capacity is zero.
//
// If the target is busy, the error is a [*kv.Error] with [kv.CodeOverloaded] and a retry delay.
func (c *Client) RequestRepair(ctx context.Context, to, from kv.NodeID, keys []kv.Key, fallback bool) (
	held []bool, capacity int, pause time.Duration, err error,
) {
	if len(keys) == 0 || len(keys) > maxKeys {
		return nil, 0, 0, fmt.Errorf("repair request for %d keys: the number of keys must be between 1 and %d", len(keys), maxKeys)
	}
	req := RepairRequest{From: from, Keys: keys, Fallback: fallback}
	var reply RepairReply
	err = c.withAgreedView(func(f message.Fence) (err error) {
		req.Fence = f
		if to == c.self {
			reply, err = c.ServeRepair(ctx, c.self, req)
		} else {
			reply, err = sendViewOnceSync(c, to, f, func(f message.Fence) (RepairReply, error) {
				req.Fence = f
				return callDecoded(ctx, c, to, methodRepair, req, DecodeRepairReply)
			})
		}
		return err
	})
	if err == nil && len(reply.Held) != len(keys) {
		err = fmt.Errorf("node %v replied to a repair request with %d results for %d keys", to, len(reply.Held), len(keys))
	}
	if err != nil {
		return nil, 0, 0, err
	}
	return reply.Held, reply.Capacity, reply.Pause, nil
}

// ServeRepair pulls the keys named in another node's repair request. It delays its reply by the pause that the budget
// demands, which paces the sender. A single key is exempt, because that is a read repair.
func (c *Client) ServeRepair(ctx context.Context, caller kv.NodeID, req RepairRequest) (RepairReply, error) {
	began := time.Now()
	reply, err := c.pullRequested(ctx, caller, req)
	if err == nil && len(req.Keys) > 1 {
		_ = c.budget.Pause(ctx, budget.Repair, uint64(caller), time.Since(began)-c.RoundTrip(cmp.Or(req.From, caller)))
	}
	return reply, err
}

// pullRequested serves a repair request, unless too many are already running, or the local store accepts no records.
func (c *Client) pullRequested(ctx context.Context, caller kv.NodeID, req RepairRequest) (RepairReply, error) {
	select {
	case c.repairSlots <- struct{}{}:
		defer func() {
			if len(req.Keys) > 1 {
				c.lastRepair.Store(time.Now().UnixNano())
			}
			<-c.repairSlots
		}()
	default:
		return RepairReply{}, errBusy("too many repairs are running")
	}
	v := c.views.View()
	from := cmp.Or(req.From, caller)
	switch {
	case v.Digest() != req.Fence.Digest:
		return RepairReply{}, &message.StaleViewError{View: v}
	case from == c.self && !req.Fallback:
		return RepairReply{}, errNotApplied(errSelfPull)
	case !c.isMember(from):
		return RepairReply{}, errNotApplied(fmt.Errorf("cannot pull from node %v: it is not a member of the cluster", from))
	case c.merger.Capacity() == 0:
		return RepairReply{}, errFull()
	}
	held, err := c.Pull(ctx, from, req.Keys, req.Fallback)
	if err != nil {
		return RepairReply{}, err
	}
	reply := RepairReply{Held: held, Capacity: min(c.merger.Capacity(), maxKeys)}
	if reply.Capacity == 0 {
		reply.Pause = fullPause
	}
	return reply, nil
}

// LastRepair returns when this node last served a repair request for more than one key, which suggests that
// more requests will follow. Single keys do not count, because read repair sends those. It returns the Unix
// epoch if there has been no such request since the node started.
func (c *Client) LastRepair() time.Time { return time.Unix(0, c.lastRepair.Load()) }

// errBusy returns the error of a node that is briefly overloaded. The caller should retry soon.
func errBusy(why string) error {
	return &kv.Error{Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: busyPause, Message: "the node is busy: " + why}
}

// errFull returns the error of a node that accepts no records because its disk is full, or because
// the cluster has not acknowledged its startup yet. These conditions outlast a brief overload, so the retry
// delay is longer than that of errBusy.
func errFull() error {
	return &kv.Error{
		Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: fullPause,
		Message: "the node currently accepts no records: it is starting, or its disk is full or has failed",
	}
}
