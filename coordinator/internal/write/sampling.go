package write

import (
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
)

// stopwatch measures when each replica has stored a sampled write, even after the write is acknowledged. Writes that
// are not sampled have a nil stopwatch, whose methods do nothing. It is safe for concurrent use.
type stopwatch struct {
	c      *Writer
	bucket string
	owners []kv.NodeID
	begun  time.Time

	mu      sync.Mutex
	write   whatif.Write
	stamped time.Time
	open    []kv.NodeID // owners that have not answered; empty until the write is sent
}

// startStopwatch returns a stopwatch for one write in [whatif.Every], and nil for the others.
func (c *Writer) startStopwatch(pl quorum.Plan, key kv.Key, w quorum.Count) *stopwatch {
	if !c.Sampling.Writes.Due() || !pl.CanSample() {
		return nil
	}
	write := whatif.Write{W: pl.RepliesNeeded(w), Acks: make([]whatif.Ack, len(pl.Groups[0]))}
	return &stopwatch{c: c, bucket: key.Bucket, owners: pl.Groups[0], begun: time.Now(), write: write}
}

// noteSent notes that the write has its stamp and goes to the owners. An owner that was taken down, or
// for which this node stands in, will not answer.
func (t *stopwatch) noteSent(pl quorum.Plan, standInFor kv.NodeID) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stamped = time.Now()
	t.write.Queued = t.stamped.Sub(t.begun)
	for i, id := range t.owners {
		if id == standInFor || id != t.c.Self && pl.IsDown(id) {
			t.write.Acks[i].Failed = true
		} else {
			t.open = append(t.open, id)
		}
	}
}

// noteResult records one replica's result. After the last one, it adds the write to the ledger.
func (t *stopwatch) noteResult(r sendResult) {
	if t == nil {
		return
	}
	if r.to == 0 {
		r.to = t.c.Self
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	i := slices.Index(t.open, r.to)
	if i < 0 || message.IsStaleView(r.err) {
		return
	}
	t.write.Acks[slices.Index(t.owners, r.to)] = whatif.Ack{Failed: r.err != nil, After: time.Since(t.stamped)}
	if t.open = slices.Delete(t.open, i, i+1); len(t.open) == 0 {
		t.addToLedger()
	}
}

// noteRefused counts a write that was not sent because too few owners can be reached.
func (t *stopwatch) noteRefused(pl quorum.Plan) {
	if t == nil {
		return
	}
	t.write.Refused = true
	for i, id := range t.owners {
		t.write.Acks[i].Failed = id != t.c.Self && (pl.IsDown(id) || !t.c.Replicas.Connected(id))
	}
	t.addToLedger()
}

func (t *stopwatch) addToLedger() { t.c.Sampling.Ledger.Add(t.bucket, t.c.Now(), t.write.Counts()) }
