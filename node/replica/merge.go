package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// Concurrency limits for one call to MergeParcels.
const (
	maxPendingMerges = 1024 // merges waiting in the store's queue
	maxValueFetches  = 4    // records whose large values are being fetched
)

// ValueFetcher fetches a large value, which is stored outside its record, from the node that sent the record.
type Values = func(ctx context.Context, key kv.Key, v kv.Version) ([]byte, error)

// MergeParcels merges encoded records that another node read under the view whose digest is fence. Each
// record is merged in the store's commit order. The result has one entry per record, which is nil if this
// node now holds the whole record or the record was empty. values fetches the large values that this node
// lacks. The merged records are durable only after [Replica.Sync].
//
// A damaged local record is overwritten only if its Merkle tree leaf is already marked suspect. Otherwise the
// error is [storage.ErrCorrupt], and the leaf becomes suspect.
//
// A record with a lower reap number than this node's is rejected with a [message.StaleReapError]. A record of
// a key that this node neither owns nor holds is rejected with [message.ErrNotOwner].
func (r *Replica) MergeParcels(ctx context.Context, fence uint64, parcels []kv.Parcel, values Values) []error {
	m := &mergeCall{r: r, fence: fence, parcels: parcels, results: make(chan mergeResult, len(parcels)), errs: make([]error, len(parcels))}
	v, err := r.admitWrite(fence)
	if err != nil {
		for i := range m.errs {
			m.errs[i] = err
		}
		return m.errs
	}
	m.view = v
	m.mergeAll(ctx)
	m.retryWithValues(ctx, values)
	return m.errs
}

// mergeCall holds the state of one call to MergeParcels.
type mergeCall struct {
	r       *Replica
	fence   uint64
	view    ring.View
	parcels []kv.Parcel
	errs    []error // result for each record

	pending int // number of merges submitted but not finished
	results chan mergeResult
}

// mergeResult is the outcome of merging the record at one index.
type mergeResult struct {
	index int
	err   error
}

// mergeAll tries to merge every record without fetching large values.
func (m *mergeCall) mergeAll(ctx context.Context) {
	for i, p := range m.parcels {
		if len(p.Record) == 0 {
			continue
		}
		m.awaitResults(ctx, maxPendingMerges-1)
		m.errs[i] = m.submitMerge(ctx, i)
	}
	m.awaitResults(ctx, 0)
}

// submitMerge submits the merge of record i. If the store's queue is full, it waits for one of this call's
// earlier merges and tries again.
func (m *mergeCall) submitMerge(ctx context.Context, i int) error {
	for ctx.Err() == nil {
		err := m.r.mergeParcel(m.view, m.fence, m.parcels[i], nil, func(err error) { m.results <- mergeResult{i, err} })
		switch {
		case err == nil:
			m.pending++
			return errMergePending
		case !errors.Is(err, storage.ErrBusy) || m.pending == 0:
			return clientError(err)
		}
		m.awaitResults(ctx, m.pending-1)
	}
	return ctx.Err()
}

// errMergePending is the provisional result of a submitted merge. It remains if the context ends before the
// commit.
var errMergePending = errors.New("the record was not merged in time")

// awaitResults collects results until at most limit merges are pending, or until ctx is done.
func (m *mergeCall) awaitResults(ctx context.Context, limit int) {
	for m.pending > limit {
		select {
		case got := <-m.results:
			m.pending--
			m.errs[got.index] = clientError(got.err)
		case <-ctx.Done():
			return
		}
	}
}

// retryWithValues fetches the missing large values of the records that were rejected for lack of them, and
// merges those records again.
func (m *mergeCall) retryWithValues(ctx context.Context, values Values) {
	var group errgroup.Group
	group.SetLimit(maxValueFetches)
	for i, err := range m.errs {
		if missing, ok := errors.AsType[*message.MissingBlobsError](err); ok {
			group.Go(func() error {
				m.errs[i] = m.fetchAndMerge(ctx, m.parcels[i], missing, values)
				return nil
			})
		}
	}
	_ = group.Wait() // errors are recorded per record in m.errs
}

func (m *mergeCall) fetchAndMerge(ctx context.Context, p kv.Parcel, missing *message.MissingBlobsError, values Values) error {
	rec, err := kv.DecodeRecord(p.Record)
	if err != nil {
		return err
	}
	blobs := make([]kv.Blob, 0, len(missing.Dots))
	for _, v := range rec.Live {
		if !slices.Contains(missing.Dots, v.Dot) {
			continue
		}
		data, err := values(ctx, p.Key, v)
		if err != nil {
			return fmt.Errorf("fetch value %v of %v: %w", v.Dot, p.Key, err)
		}
		blobs = append(blobs, kv.Blob{Dot: v.Dot, Data: data})
	}
	done := make(chan error, 1)
	if err := m.r.mergeParcel(m.view, m.fence, p, blobs, func(err error) { done <- err }); err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		return clientError(err)
	case <-ctx.Done():
		return errMergePending
	}
}

// mergeParcel decodes one record and submits its merge to the store.
func (r *Replica) mergeParcel(v ring.View, fence uint64, p kv.Parcel, blobs []kv.Blob, done func(error)) error {
	incoming, err := kv.DecodeRecord(p.Record)
	if err != nil {
		return fmt.Errorf("record of %v: %w", p.Key, err)
	}
	slot := slotOf(v, p.Key, 0)
	suspect := r.tracker.Doubted(slot.Partition, p.Key.Leaf())
	step := storage.Step{
		Size: parcelSize(p) + blobBytes(blobs), Frees: incoming.Removes() && len(blobs) == 0,
		Run: func(tx *storage.Tx) error {
			if _, err := r.checkFence(fence); err != nil {
				return err
			}
			if err := r.reapNumbers.checkReap(slot.Partition, p.Reap); err != nil {
				return err
			}
			read := tx.Get
			if suspect { // overwrite a damaged record only after its leaf has been marked suspect
				read = tx.GetMended
			}
			old, err := read(slot)
			switch {
			case err != nil:
				return err
			case old.Absent() && !ownsKey(r.pendingView(), p.Key, incoming.NMax, r.self):
				return message.ErrNotOwner
			}
			return r.mergeInTx(tx, incomingRecord{slot, incoming, p.Record}, blobs)
		},
		Done: func(err error) {
			r.noteCommit(slot, err)
			done(err)
		},
	}
	return r.submitAfterEpoch(slot, incoming.HomeNumber(), func() error { return r.store.SubmitStep(step) }, done)
}

func blobBytes(blobs []kv.Blob) int {
	var n int
	for _, b := range blobs {
		n += len(b.Data)
	}
	return n
}

// Sync returns once all previously merged records are on disk.
func (r *Replica) Sync(ctx context.Context) error {
	done := make(chan error, 1)
	nothing := func(*storage.Tx) error { return nil }
	if err := r.store.SubmitStep(storage.Step{Sync: true, Run: nothing, Done: func(err error) { done <- err }}); err != nil {
		return clientError(err)
	}
	select {
	case err := <-done:
		return clientError(err)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// These constants define how many keys a node offers to repair per request. The offer falls to zero as the
// store's queue fills.
const (
	// maxRepairKeys is the offer of an idle node. It occupies the store, and delays writes, for a few
	// milliseconds.
	maxRepairKeys = 384
	// queuedPerRepairKey is the number of queued updates that lower the offer by one key.
	queuedPerRepairKey = 4
)

// Capacity returns the number of keys that this node would accept in one repair request at its current load.
// It returns 0 before the node has registered with the cluster, and while its disk is full or has failed.
func (r *Replica) Capacity() int {
	st := r.store.Stats()
	if st.State != storage.StateOK || !r.tracker.Registered() {
		return 0
	}
	return max(0, maxRepairKeys-st.QueueLen/queuedPerRepairKey)
}
