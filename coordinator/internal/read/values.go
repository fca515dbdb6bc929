package read

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// ValueRead is one key of [Reader.ReadValues], with its result.
type ValueRead struct {
	Name string

	Done   bool // the key was read; otherwise the caller must use [Reader.Query]
	Exists bool // if false, the key has neither a value nor items
	Data   []byte
}

// MaxValueReads limits the keys of one call of [Reader.ReadValues].
const MaxValueReads = 128

// ReadValues reads the values of keys in one bucket, in the common case that this node is a replica and that the nearby
// replicas agree. It reads its own records, and has r-1 other replicas confirm their digests. Concurrent reads share
// those calls. It leaves all other keys, and all errors, to [Reader.Query], whose result would be the same.
//
// The keys of one group are read in order: once one of them is left over, so are the later ones.
func (rd *Reader) ReadValues(ctx context.Context, o message.Options, bucketName string, reads []ValueRead) {
	rec := trace.From(ctx)
	if rec.IsTracing() { // a trace cannot follow a call that other reads share
		return
	}
	if len(reads) == 0 || rd.pool.Matcher == nil {
		return
	}
	vr, ok := rd.valueReaders.Get().(*valueReader)
	if !ok {
		vr = &valueReader{rd: rd, wake: make(chan struct{}, 1)}
	}
	defer vr.release()
	vr.bucket, vr.reads = bucketName, reads[:min(len(reads), MaxValueReads)]
	begun := time.Now()
	if !vr.prepare(o) || !vr.readCopies() {
		return
	}
	vr.recorder = rec
	rec.NoteQuorum(trace.Quorum{N: vr.options.N, R: vr.options.R.String()})
	vr.confirmCopies() //nolint:contextcheck // batches and probes do not belong to one request
	// This node has read its copies before it asked the others, so it is always the early holder of their [Votes].
	if !vr.mayHaveMissedLog() && !rd.pool.HasLostDataSince(begun) {
		vr.setResults()
	}
}

// valueReader holds the state of one call of [Reader.ReadValues].
type valueReader struct {
	rd      *Reader
	bucket  string
	reads   []ValueRead
	options message.Options
	policy  bucket.Policy
	view    ring.View
	log     logProof

	recorder *trace.Recorder

	copies []localCopy
	peers  []kv.NodeID // the other replicas of the copies, best first
	asked  []kv.NodeID
	open   []openMatch
	keys   []message.KeyDigest // a buffer for askPeers
	wake   chan struct{}       // signaled by the batches, even by those of an earlier call

	omitsPeers bool // a hedged read may need a replica that is not among the peers
}

// localCopy is this node's record of a key, which waits for its confirmations.
type localCopy struct {
	read    *ValueRead
	record  kv.Record
	digest  uint64
	owners  []kv.NodeID
	asked   uint32 // bit i is set once owners[i] has been asked, so that no replica counts twice
	unasked int    // how many more replicas must be asked
	missing int    // how many more replicas must confirm the record
	differs bool   // a replica has not confirmed it
}

// openMatch is the place of a key in a batch whose reply has not been counted yet.
type openMatch struct {
	own      *localCopy
	batch    *sharedCall
	index    int
	isHedged bool // another replica has been asked as well

	logBefore, logAfter int // the places of the log record in the batch; both 0 without a [logProof]
}

func (vr *valueReader) release() {
	clear(vr.copies)
	clear(vr.open)
	vr.log = logProof{}
	vr.reads, vr.copies, vr.peers, vr.asked, vr.open = nil, vr.copies[:0], vr.peers[:0], vr.asked[:0], vr.open[:0]
	vr.rd.valueReaders.Put(vr)
}

func (vr *valueReader) keyOf(r *ValueRead) kv.Key { return kv.Key{Bucket: vr.bucket, Name: r.Name} }

// prepare resolves the options. It returns false unless the quorum is a plain number of one set of replicas.
func (vr *valueReader) prepare(o message.Options) bool {
	pool, key := vr.rd.pool, vr.keyOf(&vr.reads[0])
	b, err := pool.BucketOf(key)
	if err != nil || pool.CheckClockSync() != nil || pool.Lifetime.Err() != nil {
		return false
	}
	if vr.options, err = pool.ResolveOptions(key, o); err != nil || vr.options.R.ByZone() {
		return false
	}
	vr.view, vr.policy = pool.Cluster.View(), b.Policy()
	p, err := vr.options.BuildPlan(vr.view, key)
	if err != nil || p.CheckCount("r", vr.options.R) != nil || p.IsMarkedDown(pool.Self) {
		return false
	}
	return len(p.Groups) == 1
}

// readCopies reads this node's records, and reports whether there are any to confirm.
func (vr *valueReader) readCopies() bool {
	if !vr.readLog() {
		return false
	}
	for i := range vr.reads {
		if vr.readLocal(i); vr.log.isNeeded() && len(vr.copies) <= i { // the group's later keys are left over too
			break
		}
	}
	return len(vr.copies) > 0 && !vr.hasLogChanged()
}

// mayMatch reports whether equal copies of a key, together with vr.log, can prove that it has no later committed write.
func (vr *valueReader) mayMatch(key kv.Key) bool {
	if vr.log.isNeeded() {
		return !vr.log.record.HasPendingFor(key)
	}
	return key == key.Log()
}

// readLocal adds this node's record of the i-th key to the copies, if that record alone determines the result.
func (vr *valueReader) readLocal(i int) {
	pool, key := vr.rd.pool, vr.keyOf(&vr.reads[i])
	partition := vr.view.Partition(key.Hash())
	owners := vr.view.Owners(partition, vr.options.N)
	if !vr.mayMatch(key) || key.Name == "" || len(key.Name) > kv.MaxKeyBytes || !slices.Contains(owners, pool.Self) {
		return
	}
	record, digest, ok := pool.Matcher.ReadSettled(vr.view.Digest(), kv.Slot{Partition: uint16(partition), Key: key})
	if !ok || len(record.Pending()) > 0 || record.Outside() || (digest != 0 && !record.Shows(0)) {
		return
	}
	retried := kv.ListRetriedIncrements(&record, kv.FindLastRetry(&record))
	if slices.ContainsFunc(retried, func(i kv.ListedIncrement) bool { return !vr.rd.IsRetrySettled(key, i.ID) }) {
		return
	}
	others := vr.options.R.Of(len(owners)) - 1
	vr.copies = append(vr.copies, localCopy{
		read: &vr.reads[i], record: record, digest: digest, owners: owners, unasked: others, missing: others,
	})
	for _, id := range owners {
		if id != pool.Self && !slices.Contains(vr.peers, id) {
			vr.peers = append(vr.peers, id)
		}
	}
}

func (vr *valueReader) confirmCopies() {
	vr.orderPeers()
	vr.askPeers()
	vr.noteSkipped()
	vr.awaitPeers()
}

// orderPeers sorts the peers, best first. It drops the distant ones, because waiting for a batch, or repeating a read
// that was not confirmed, would cost a long round trip.
func (vr *valueReader) orderPeers() {
	pool, p, all := vr.rd.pool, quorum.Plan{View: vr.view}, len(vr.peers)
	vr.peers = slices.DeleteFunc(vr.peers, func(id kv.NodeID) bool {
		return p.IsMarkedDown(id) || !pool.Cluster.Alive(id) || deadline.IsDistant(pool.RoundTrip(id))
	})
	vr.omitsPeers = len(vr.peers) < all
	pool.Latencies.Sort(vr.peers, pool.Locality(vr.view).Class)
}

// askPeers sends each copy's digest to the best replicas that have not been asked about it, as many as it needs.
func (vr *valueReader) askPeers() {
	for _, id := range vr.peers {
		before := len(vr.open)
		vr.keys = vr.keys[:0]
		for i := range vr.copies {
			own := &vr.copies[i]
			if at := slices.Index(own.owners, id); own.unasked > 0 && at >= 0 && own.asked&(1<<at) == 0 {
				own.asked, own.unasked = own.asked|1<<at, own.unasked-1
				vr.keys = append(vr.keys, message.KeyDigest{Name: own.read.Name, Digest: own.digest})
				vr.open = append(vr.open, openMatch{own: own})
			}
		}
		if len(vr.keys) > 0 {
			vr.sendKeys(id, vr.open[before:])
		}
	}
}

// sendKeys queues vr.keys for a peer, and notes their places in matches.
func (vr *valueReader) sendKeys(to kv.NodeID, matches []openMatch) {
	var offset int
	vr.keys, offset = vr.log.encloseKeys(vr.keys)
	target := callTarget{node: to, timeout: vr.rd.pool.Defaults.Timeout, fence: vr.view.Digest(), bucket: vr.bucket}
	batch, first := vr.rd.enqueueMatches(target, vr.keys, vr.wake)
	for i := range matches {
		m := &matches[i]
		if m.batch, m.index = batch, first+offset+i; vr.log.isNeeded() {
			m.logBefore, m.logAfter = first, first+len(vr.keys)-1
		}
	}
	vr.asked = append(vr.asked, to)
}

// noteSkipped credits the hedge budget, and gives the peers that were not asked their chance to be preferred again.
func (vr *valueReader) noteSkipped() {
	pool := vr.rd.pool
	pool.HedgeBudget.Earn(len(vr.copies) + len(vr.open))
	var buffer [kv.MaxN]kv.NodeID
	skipped := slices.DeleteFunc(append(buffer[:0], vr.peers...), func(id kv.NodeID) bool { return slices.Contains(vr.asked, id) })
	if suspect := pool.Latencies.NoteSkipped(skipped, vr.asked, pool.Locality(vr.view).Class); suspect != 0 {
		vr.rd.Probe(quorum.Plan{View: vr.view}, vr.keyOf(vr.copies[0].read), suspect)
	}
}

// awaitPeers waits until each copy is confirmed or cannot be. It asks a further replica for each that fails or is late.
func (vr *valueReader) awaitPeers() {
	for len(vr.open) > 0 {
		vr.awaitNews()
		needsOthers := false
		for i := range vr.open {
			needsOthers = vr.open[i].countResult() || needsOthers
		}
		if needsOthers && vr.omitsPeers {
			return
		}
		if needsOthers {
			vr.askPeers()
		}
		vr.open = slices.DeleteFunc(vr.open, func(m openMatch) bool { return m.batch == nil || m.own.missing <= 0 || m.own.differs })
	}
}

// awaitNews waits until a batch has a state that the read has not seen.
func (vr *valueReader) awaitNews() {
	hasNews := func(m openMatch) bool {
		state := m.batch.state.Load()
		return state == callEnded || (state == callHedged && !m.isHedged)
	}
	for begun := time.Now(); ; {
		at := slices.IndexFunc(vr.open, hasNews)
		if at < 0 {
			<-vr.wake
			continue
		}
		vr.recorder.EndWait(trace.StageReplica, vr.open[at].batch.target.node, begun)
		if resume := vr.rd.pool.OnResume; resume != nil { // a batch wakes all its reads at the same instant
			resume(uint64(vr.open[at].index))
		}
		return
	}
}

// countResult applies the state of the batch to the copy, and sets m.batch to nil if the batch has ended. It reports
// whether another replica must be asked.
func (m *openMatch) countResult() (needsOther bool) {
	b := m.batch
	switch b.state.Load() {
	case callPending:
		return false
	case callEnded:
		if m.batch = nil; b.reply.same == nil {
			break
		}
		if same := b.reply.same; same[m.index] && (m.logAfter == 0 || (same[m.logBefore] && same[m.logAfter])) {
			m.own.missing--
		} else {
			m.own.differs = true
		}
		return false
	}
	if needsOther, m.isHedged = !m.isHedged, true; needsOther {
		m.own.unasked++
	}
	return needsOther
}

// setResults completes the reads whose records a quorum has. As in [Result.IsSettled], it declares no key expired.
func (vr *valueReader) setResults() {
	now := vr.rd.pool.Clock.Now()
	for i := range vr.copies {
		if own := &vr.copies[i]; own.missing <= 0 && !own.record.HasUnrecordedExpiry(now) {
			entry, _ := EntryOf("", own.record, own.record.View(vr.policy.IsLWW(), now.Time()))
			own.read.Done, own.read.Exists, own.read.Data = entry.Exists || own.digest == 0, entry.Exists, entry.Data
		}
	}
	var leftOver []string // the groups with a key that will be read later
	for i := range vr.reads {
		if r := &vr.reads[i]; !r.Done {
			leftOver = append(leftOver, vr.keyOf(r).Log().Name)
		} else if len(leftOver) > 0 && slices.Contains(leftOver, vr.keyOf(r).Log().Name) {
			r.Done = false
		}
	}
}
