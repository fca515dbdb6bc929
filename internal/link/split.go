package link

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/starling-kv/starling/kv"
)

const (
	// limitLifetime is the time after which a sender tries requests of the full size again.
	limitLifetime = 10 * time.Minute
	// largeCallBytes is the size above which a timeout counts as a limit on the size.
	largeCallBytes = 128 << 10
)

// requestLimit is the size of requests that a proxy or a slow network lets through. The zero value allows any size.
type requestLimit struct {
	bytes int
	until time.Time
}

func (l *requestLimit) isExceededBy(req *Request) bool {
	return time.Now().Before(l.until) && req.countRecords() > 1 && req.estimateSize() > l.bytes
}

func (l *requestLimit) noteResult(req *Request, err error) {
	isLate := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, errRequestTimeout) || errors.Is(err, errGatewayTimeout)
	isTooLarge := errors.Is(err, errTooLarge) || (isLate && req.estimateSize() > largeCallBytes)
	if isTooLarge && req.countRecords() > 1 && !l.isExceededBy(req) {
		*l = requestLimit{req.estimateSize() / 2, time.Now().Add(limitLifetime)}
	}
}

func (r *Request) countRecords() int { return len(r.Offers) + len(r.Parcels) }

func (r *Request) estimateSize() int {
	size := countBytes(r.Parcels, r.Values)
	for i := range r.Offers {
		size += r.Offers[i].Key.Size()
	}
	return size
}

func (r *Request) splitInHalves() []*Request {
	middle := r.countRecords() / 2
	if len(r.Offers) > 0 {
		return []*Request{{Offers: r.Offers[:middle]}, {Offers: r.Offers[middle:]}}
	}
	halves := []*Request{{Parcels: r.Parcels[:middle]}, {Parcels: r.Parcels[middle:]}}
	for _, v := range r.Values {
		half := halves[1]
		if slices.ContainsFunc(halves[0].Parcels, func(p kv.Parcel) bool { return p.Key == v.Key }) {
			half = halves[0]
		}
		half.Values = append(half.Values, v)
	}
	return halves
}

func (l *sender) mustSplit(req *Request) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.requestLimit.isExceededBy(req)
}

// exchangeInParts is like exchangeBatch, but splits a request that is, or turns out to be, too large.
func (d *delivery) exchangeInParts(ctx context.Context, m Method, req *Request, about []Offer) (results []Result, hasReplied bool) {
	if !d.mustSplit(req) {
		if results, hasReplied = d.exchangeBatch(ctx, m, req, about); hasReplied || !d.mustSplit(req) {
			return results, hasReplied
		}
	}
	results = nil
	for _, o := range about {
		delete(d.failed, o.Key)
	}
	for _, half := range req.splitInHalves() {
		got, ok := d.exchangeInParts(ctx, m, half, about[len(results):][:half.countRecords()])
		results, hasReplied = append(results, got...), cmp.Or(hasReplied, ok)
	}
	return results, hasReplied
}
