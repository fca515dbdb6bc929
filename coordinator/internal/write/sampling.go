package write

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/kv"
)

// stopwatch measures when each replica has stored a sampled write, even after the write is acknowledged. Writes that
// are not sampled have a nil stopwatch, whose methods do nothing. It is safe for concurrent use.
type stopwatch struct {
	pool   *fanout.Pool
	bucket string
	owners []kv.NodeID
	begun  time.Time

	mu      sync.Mutex
	write   whatif.Write
	stamped time.Time
	open    []kv.NodeID // replicas that have not replied; empty until the write is sent
}

// startStopwatch samples one of every [whatif.SampleInterval] writes. It returns a stopwatch for those, and
// nil for the others.
func (wr *Writer) startStopwatch(pl quorum.Plan, key kv.Key, w quorum.Count) *stopwatch {
	if !wr.pool.Sampling.Writes.ShouldSample() || !pl.CanSample() {
		return nil
	}
	write := whatif.Write{W: pl.RepliesNeeded(w), Acks: make([]whatif.Ack, len(pl.Groups[0]))}
	return &stopwatch{pool: wr.pool, bucket: key.Bucket, owners: pl.Groups[0], begun: time.Now(), write: write}
}

// noteSent records the time at which the write is sent to the replicas. Some replicas are not sent the write,
// and are recorded as failed immediately: those marked as down, and fallbackFor, which this node stands in
// for.
func (sw *stopwatch) noteSent(pl quorum.Plan, fallbackFor kv.NodeID) {
	if sw == nil {
		return
	}
	sw.mu.Lock()
	defer sw.mu.Unlock()
	sw.stamped = time.Now()
	sw.write.Queued = sw.stamped.Sub(sw.begun)
	for i, id := range sw.owners {
		if id == fallbackFor || id != sw.pool.Self && pl.IsMarkedDown(id) {
			sw.write.Acks[i].Failed = true
		} else {
			sw.open = append(sw.open, id)
		}
	}
}

// noteResult records one replica's result. After the last result, it adds the write to the sampling
// statistics.
func (sw *stopwatch) noteResult(r sendResult) {
	if sw == nil {
		return
	}
	if r.to == 0 {
		r.to = sw.pool.Self
	}
	sw.mu.Lock()
	defer sw.mu.Unlock()
	i := slices.Index(sw.open, r.to)
	if i < 0 || message.IsStaleView(r.err) {
		return
	}
	sw.write.Acks[slices.Index(sw.owners, r.to)] = whatif.Ack{Failed: r.err != nil, After: time.Since(sw.stamped)}
	if sw.open = slices.Delete(sw.open, i, i+1); len(sw.open) == 0 {
		sw.addToLedger()
	}
}

// noteRefused counts a write that was not sent because too few replicas are reachable.
func (sw *stopwatch) noteRefused(pl quorum.Plan) {
	if sw == nil {
		return
	}
	sw.write.Refused = true
	for i, id := range sw.owners {
		sw.write.Acks[i].Failed = id != sw.pool.Self && (pl.IsMarkedDown(id) || !sw.pool.Replicas.Connected(id))
	}
	sw.addToLedger()
}

func (sw *stopwatch) addToLedger() {
	sw.pool.Sampling.Ledger.Add(sw.bucket, sw.pool.Now(), sw.write.Counts())
}
