package write

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// Replication follows a write from the local store's queue until enough replicas have stored it. Two goroutines share it. The store's
// commit goroutine sets Assignment and starts the sends. The request's goroutine counts the acknowledgments.
type Replication struct {
	*Broadcast // the sends to the replicas under the current cluster view
	Assignment // set once the local store has applied the write and assigned its version

	wr           *Writer
	Context      context.Context //nolint:containedctx // a Replication lives for one request
	Request      *Request
	home         Home      // nil for a leaderless write
	blobs        []kv.Blob // large values that the write brings or has fetched
	Slots        []kv.Slot // the records that the write may change
	slotBuffer   [1]kv.Slot
	changeBuffer [1]message.RecordChange // storage for Changes, which saves an allocation for a plain put or delete

	Waited time.Duration // time already spent waiting for the local store; deducted from the wait for the replicas

	mu          sync.Mutex
	stage       stage
	wakeOnStage bool // the request's goroutine must be woken when the field stage changes

	inCommit bool // the sends are being made by the store's commit goroutine, and may be batched
	growsLog bool // the write is a [Round] that a replica with a full disk must refuse

	commit          localCommit
	lifetime        lifetime
	hasRival        atomic.Bool // a replica has reported a concurrent value that conflicts with this set-if-absent write
	rivalWins       atomic.Bool // a concurrent set-if-absent write has an earlier timestamp, so this write loses
	broadcastBuffer Broadcast   // storage for the first Broadcast
	reported        reportedOwners
	timing          timing
}

// init prepares a zero Replication for one try of the write in.
func (rep *Replication) init(ctx context.Context, wr *Writer, in *Request, blobs []kv.Blob) {
	rep.wr, rep.Context, rep.Request, rep.blobs, rep.timing = wr, ctx, in, blobs, startTiming(ctx)
}

// Assignment is the result of applying a write to the local records, which gives the write its version.
type Assignment struct {
	record kv.Record
	dot    vclock.Dot
	token  vclock.Token
	// repeated says that the write is a retry, and reuses the version of an earlier attempt.
	repeated bool
	// reap is the number of the latest tombstone garbage collection when the record was read. Replicas that
	// have run a later one refuse the record, because it could bring back deleted data.
	reap uint64
	// Changes are the records that the write changes. Changes[0].Record is the same as Assignment.record.
	Changes []message.RecordChange
	// The remaining fields are set only for a mutation.
	ops       []message.OpDone
	expiry    int64        // the key's expiry time after the mutation
	exclusive []vclock.Dot // dots of the values that were written exclusively, that is, set-if-absent
}

// Broadcast sends a write to its replicas under one cluster view, and counts the results.
type Broadcast struct {
	Plan      quorum.Plan
	inbox     inbox
	tally     *quorum.Tally
	fallbacks []kv.NodeID
	open      int // number of outstanding results, including that of the local commit
}

// prepareBroadcast sets up the first broadcast of the write to its replicas.
func (rep *Replication) prepareBroadcast(pl quorum.Plan) {
	rep.broadcastBuffer.inbox.stopwatch = rep.wr.startStopwatch(pl, rep.Request.Key, rep.Request.W)
	rep.beginBroadcast(&rep.broadcastBuffer, pl)
}

// beginBroadcast prepares to send the write to the replicas in pl. r collects the results,
// and replaces the previous [Broadcast], if any.
func (rep *Replication) beginBroadcast(r *Broadcast, pl quorum.Plan) {
	rep.Broadcast, r.Plan = r, pl
	r.inbox.init(pl.RepliesNeeded(rep.Request.W))
	rep.commit.reportTo(&r.inbox)
}

// BuildReply returns the reply to the write. The reply has an ETag only if the key's sole visible value is
// the one just written. Otherwise the ETag would cover values that the client has never seen.
func (rep *Replication) BuildReply() message.PutResult {
	if len(rep.Changes) == 0 {
		return message.PutResult{WriteID: rep.Request.clientID(), Ops: rep.ops, Expiry: rep.expiry, Kinds: rep.Request.kindsForReply()}
	}
	d := message.PutResult{
		Token: rep.token, Dot: rep.dot, WriteID: rep.Request.clientID(),
		Ops: rep.ops, Expiry: rep.expiry, Kinds: rep.Request.kindsForReply(),
	}
	if rep.Request.Tombstone {
		d.Kinds = rep.listRemainingKinds()
	}
	record := rep.record
	if len(rep.exclusive) > 0 && rep.Request.createsValue() { // the write has won, so the rivals that a retry has read have withdrawn
		record.Set = record.Without(func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && !rep.Request.isOwnVersion(v, rep.dot) })
	}
	values := record.View(rep.Request.policy.IsLWW(), rep.wr.pool.Clock.Time()).Values()
	d.Siblings = len(values)
	if len(values) == 1 && rep.Request.isOwnVersion(values[0], rep.dot) {
		d.ETag = kv.ETag(values)
	}
	d.Acked, d.Hinted = rep.Plan.ListAcks(rep.tally)
	return d
}

// kindsForReply returns the kinds of data (value, set, hash, and so on) that the key held before the write,
// if checking a precondition has determined them.
func (in *Request) kindsForReply() []kv.ItemKind {
	if in.PreRead == nil {
		return in.KindsBefore
	}
	return in.PreRead.Kinds
}

// warnOfManySiblings logs a put or delete that leaves many siblings.
func (rep *Replication) warnOfManySiblings() {
	if len(rep.Request.Ops) == 0 && len(rep.record.Live) >= message.SiblingsWarn {
		rep.wr.pool.Counters.ManySiblings.Add(1)
		rep.wr.pool.Log.Warn("a key has many siblings; clients should read it and send the context with their writes",
			zap.Stringer("key", rep.Request.Key), zap.Int("siblings", len(rep.record.Live)))
	}
}
