package clienttest

import (
	"cmp"
	"context"
	"net/http"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// interceptor passes requests on to the coordinator, unless the test refuses them. It implements [data.KV].
type interceptor struct {
	coordinator   *coordinator.Coordinator
	buckets       *buckets
	injectedError func(method string, key kv.Key) error
}

// admit returns the error that the test injects for a request, or nil. It also lowers the request's quorums.
func (d *interceptor) admit(method string, key kv.Key, o *coordinator.Options) error {
	d.lowerQuorums(key, o)
	return d.injectedError(method, key)
}

// lowerQuorums sets n, r and w to 1, because there is only one replica. It leaves unchanged the quorums that the coordinator
// must reject: those above n, and a session's w below a majority.
func (d *interceptor) lowerQuorums(key kv.Key, o *coordinator.Options) {
	of, _ := d.buckets.Table().Get(key.Bucket)
	if n := cmp.Or(o.N, of.N, defaults.N); max(o.R.Of(n), o.W.Of(n)) <= n && (o.Session == nil || o.W.IsMajority(n)) {
		o.N, o.R, o.W = 1, coordinator.One, coordinator.One
		if of.HasHomes { // such a bucket allows only its own n, and a quorum shrinks with the cluster
			o.N, o.R, o.W = n, coordinator.Quorum, coordinator.Quorum
		}
	}
}

// checkExclusive refuses an exclusive write without a majority. The coordinator cannot, because it sees only the lowered quorums.
func (d *interceptor) checkExclusive(p coordinator.Put) error {
	of, _ := d.buckets.Table().Get(p.Key.Bucket)
	w, _ := quorum.ParseCount(of.W) // zero if the bucket sets none
	p.N, p.W = cmp.Or(p.N, of.N, defaults.N), cmp.Or(p.W, w, coordinator.Quorum)
	return p.CheckExclusive()
}

func (d *interceptor) Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	method := http.MethodGet
	if g.NoValues {
		method = http.MethodHead
	}
	if err := d.admit(method, g.Key, &g.Options); err != nil {
		return coordinator.GetResult{}, err
	}
	return d.coordinator.Get(ctx, g)
}

func (d *interceptor) Put(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error) {
	method := http.MethodPut
	if p.Tombstone {
		method = http.MethodDelete
	}
	if err := d.admit(method, p.Key, &p.Options); err != nil {
		return coordinator.PutResult{}, err
	}
	return d.coordinator.Put(ctx, p)
}

func (d *interceptor) BucketOf(key kv.Key) (bucket.Entry, error) { return d.coordinator.BucketOf(key) }

func (d *interceptor) Mutate(ctx context.Context, e coordinator.Mutation) (coordinator.MutationResult, error) {
	method := http.MethodPost
	if e.Ops[0].Exclusive {
		method = http.MethodPut
		if err := d.checkExclusive(e.ToPut()); err != nil {
			return coordinator.MutationResult{}, err
		}
	}
	if err := d.admit(method, e.Key, &e.Options); err != nil {
		return coordinator.MutationResult{}, err
	}
	return d.coordinator.Mutate(ctx, e)
}

func (d *interceptor) Clear(ctx context.Context, e coordinator.Mutation, kinds ...kv.ItemKind) (removed int, err error) {
	if err := d.admit(http.MethodDelete, e.Key, &e.Options); err != nil {
		return 0, err
	}
	return d.coordinator.Clear(ctx, e, kinds...)
}

func (d *interceptor) Expire(ctx context.Context, e coordinator.Mutation, after time.Duration) (ends int64, err error) {
	if err := d.admit(http.MethodPost, e.Key, &e.Options); err != nil {
		return 0, err
	}
	return d.coordinator.Expire(ctx, e, after)
}

func (d *interceptor) Query(ctx context.Context, l coordinator.Query) (coordinator.QueryResult, error) {
	if err := d.admit(http.MethodGet, l.Key, &l.Options); err != nil {
		return coordinator.QueryResult{}, err
	}
	return d.coordinator.Query(ctx, l)
}

func (d *interceptor) ByScore(ctx context.Context, q coordinator.ScoreQuery) (found []coordinator.ScoredMember, more bool, err error) {
	if err := d.admit(http.MethodGet, q.Key, &q.Options); err != nil {
		return nil, false, err
	}
	return d.coordinator.ByScore(ctx, q)
}

func (d *interceptor) Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error) {
	if err := d.admit(http.MethodGet, key, &o); err != nil {
		return 0, err
	}
	return d.coordinator.Count(ctx, o, key, kind)
}

func (d *interceptor) List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error) {
	if err := d.admit(http.MethodGet, kv.Key{Bucket: l.Bucket}, &l.Options); err != nil {
		return coordinator.ListResult{}, err
	}
	page, err := d.coordinator.List(ctx, l)
	for i := range page.Keys {
		page.Keys[i].Read = nil // makes a scan call Get, where the test can refuse the key
	}
	return page, err
}

func (d *interceptor) sendAtomic(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error) {
	methods := [...]string{
		atomicbatch.Get: http.MethodGet, atomicbatch.Check: http.MethodHead,
		atomicbatch.Put: http.MethodPut, atomicbatch.Delete: http.MethodDelete, atomicbatch.Patch: http.MethodPatch,
	}
	for _, r := range b.Requests {
		if err := d.injectedError(methods[r.Verb], r.Key); err != nil {
			return nil, err
		}
	}
	d.lowerQuorums(b.Requests[0].Key, &b.Options)
	return atomicbatch.Sender{Coordinator: d.coordinator}.Send(ctx, b)
}
