package home

import (
	"context"
	"encoding/binary"
	"slices"

	"github.com/starling-kv/starling/coordinator/internal/list"
	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// The home counts the keys of a bucket that is one group in a snapshot of its own store. It locks the group only while it
// takes the snapshot. Its store must have every key for that, which the catch-up of single keys does not ensure:
//
//  1. Node 1 is down while the other replicas create a key.
//  2. Node 1 returns and becomes the home. No request uses the key, so nothing copies it.
//  3. The snapshot lacks the key.
//
// So the home first compares its names with a quorum's, once per term.

const (
	// countTag is the first byte of a procedure that counts keys. The name after which to count follows. The procedures
	// of the runner begin with other bytes.
	countTag = 0xc1
	// maxCountedKeys bounds the keys that one request counts, and maxComparedPages the pages of names that it compares.
	maxCountedKeys   = 100_000
	maxComparedPages = 16
)

// The first byte of the reply. The number of keys follows, and then the name after which to continue.
const (
	countDone    = 0
	countGoesOn  = 1
	countRefused = 2 // the home cannot rely on its store
)

func isKeyCount(body []byte) bool { return len(body) > 0 && body[0] == countTag }

// CountKeys counts the keys of a linearizable bucket that is one group, without blocking its writers. The result is that of
// one instant if it does not exceed 100,000. If ok is false, the caller must list the keys instead.
func (sq *Sequencer) CountKeys(ctx context.Context, o message.Options, name string) (n uint64, ok bool, err error) {
	p := message.Procedure{Options: o, Key: kv.Key{Bucket: name, Name: "-"}.Log(), Body: []byte{countTag}}
	if b, err := sq.pool.BucketOf(p.Key); err != nil || !b.HasHomes || !kv.IsOneGroup(name) {
		return 0, false, err
	}
	p.Timeout = message.MaxTimeout
	for {
		reply, err := sq.Run(ctx, p)
		if read.IsDiskFull(err) { // a replica with a full disk cannot become the home
			return 0, false, nil
		}
		if err != nil {
			return 0, false, message.WithoutOutcome(err)
		}
		rd := wire.NewReader(reply)
		state := rd.Byte()
		if n += rd.Uvarint(); state != countGoesOn {
			return n, state == countDone, rd.Err()
		}
		p.Body = append([]byte{countTag}, rd.Rest()...)
	}
}

func encodeCount(state byte, n int, after string) []byte {
	return append(binary.AppendUvarint([]byte{state}, uint64(n)), after...)
}

// countAsHome serves one request of [Sequencer.CountKeys].
func (sq *Sequencer) countAsHome(
	ctx context.Context, pl quorum.Plan, group kv.Key, after string, policy bucket.Policy,
) (reply []byte, err error) {
	req := message.ListRequest{
		Fence: message.Fence{Digest: pl.View.Digest()}, Bucket: group.Bucket, After: after,
		N: max(pl.N, pl.MaxN), Limit: maxCountedKeys, LastWriteWins: policy == bucket.LWW,
	}
	waits, cancel := sq.pool.WithTimeout(ctx, sq.pool.Defaults.Timeout) // only the scans may take longer
	defer cancel()
	var behind *homeRequest
	err = sq.runAsHome(waits, pl, group, true, func(hr *homeRequest) error {
		behind, reply, req.At = nil, encodeCount(countRefused, 0, ""), sq.pool.Clock.Stamp()
		if sq.pool.CountLocalKeys == nil || hr.isNewReplica() {
			return nil
		}
		if state, _ := hr.term.bucketState(req.Bucket); !state.hasAllKeys() {
			behind, reply = hr, encodeCount(countGoesOn, 0, req.After)
			return hr.unlockAndConfirm(waits)
		}
		var unconfirmed error
		n, next, failed := sq.pool.CountLocalKeys(ctx, req, func() error {
			unconfirmed = hr.unlockAndConfirm(waits)
			return unconfirmed
		})
		if failed == nil && next == "" {
			reply = encodeCount(countDone, n, "")
		} else if failed == nil {
			reply = encodeCount(countGoesOn, n, next)
		}
		return unconfirmed
	})
	if err == nil && behind != nil {
		err = behind.catchUpWithBucket(ctx, req)
	}
	return reply, err
}

// unlockAndConfirm is like [homeRequest.confirmEpoch], but writers need not wait for the quorum.
func (hr *homeRequest) unlockAndConfirm(ctx context.Context) error {
	if err := hr.checkOwnLog(); err != nil {
		return err
	}
	hr.sq.homes.unlock(hr.locks)
	hr.locks = heldLocks{}
	_, err := hr.readQuorum(ctx, nil)
	return err
}

// hasAllKeys reports whether the home's store is known to have every committed change of the bucket.
func (b *bucketInTerm) hasAllKeys() bool {
	return b.comparedAll || !slices.ContainsFunc(b.equal[:], func(leaves uint64) bool { return ^leaves != 0 })
}

// catchUpWithBucket continues the term's comparison of the bucket's names. The request must have taken over the group and
// confirmed its epoch, so that a quorum has the data records of all earlier terms. It must hold no lock.
func (hr *homeRequest) catchUpWithBucket(ctx context.Context, req message.ListRequest) error {
	for range maxComparedPages {
		state, _ := hr.term.bucketState(req.Bucket)
		if state.comparedAll {
			break
		}
		req.After, req.Limit = state.comparedUpTo, message.MaxList
		if err := hr.catchUpWithPage(ctx, req); err != nil {
			return err
		}
	}
	return nil
}

// catchUpWithPage catches up with those of the listed keys on which a quorum differs.
func (hr *homeRequest) catchUpWithPage(ctx context.Context, req message.ListRequest) error {
	listing, cancel := hr.sq.pool.WithTimeout(ctx, hr.sq.pool.Defaults.Timeout)
	defer cancel()
	lists, err := hr.fetchNames(listing, req)
	if err != nil {
		return err
	}
	names, more := list.Merge(lists, false, func(kv.NodeID, string) bool { return true })
	for _, m := range names {
		if req.After = m.Name; m.Agreed {
			continue
		}
		// A request with the exclusive lock catches up with its key before it runs.
		key := kv.Key{Bucket: req.Bucket, Name: m.Name}
		if err := hr.sq.runAsHome(ctx, hr.pl, key, true, func(*homeRequest) error { return nil }); err != nil {
			return err
		}
	}
	hr.term.mu.Lock()
	defer hr.term.mu.Unlock()
	state := hr.term.buckets[req.Bucket]
	state.comparedUpTo, state.comparedAll = max(state.comparedUpTo, req.After), state.comparedAll || !more
	hr.term.buckets[req.Bucket] = state
	return nil
}
