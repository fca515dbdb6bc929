package access

import (
	"time"

	"github.com/starling-kv/starling/kv"
)

// MinByteRate is the lowest limit on bytes per second. The headers of one request and its response take about this much.
const MinByteRate = 1024

// Limits are the optional restrictions of a derived token. A zero field restricts nothing.
type Limits struct {
	MaxValue    uint32 // the size of the largest value that may be written, in bytes
	ByteRate    uint32 // bytes per second at each node, for requests and responses together
	NoOverrides bool   // requests may not choose their own quorums, durability or TTL
}

// Limits returns the limits of the derived token that the session has verified. Other tokens have none.
func (v *Session) Limits() Limits {
	if v.derived == nil || v.AllowsAll(Any) {
		return Limits{}
	}
	return v.derived.Limits
}

// AdmitBytes counts n bytes toward the token's byte rate, or returns a [*RefusedError] if earlier traffic has used up the
// allowance. It accepts any n, so that a value larger than one second's allowance can be transferred.
func (v *Session) AdmitBytes(n int) error {
	perSecond := v.Limits().ByteRate
	if perSecond == 0 {
		return nil
	}
	now := v.gate.cfg.Now()
	if wait := v.gate.byteRates.findLimiter(*v.derived, perSecond, now).admit(n, now); wait > 0 {
		return &RefusedError{Reason: ByteRateLimited, Derived: new(v.derived.KeyGrant), RetryAfter: wait}
	}
	return nil
}

// CountBytes counts n bytes that cannot be refused, such as those of a response. It returns the time until the token may
// transfer more.
func (v *Session) CountBytes(n int) time.Duration {
	perSecond := v.Limits().ByteRate
	if perSecond == 0 {
		return 0
	}
	now := v.gate.cfg.Now()
	return v.gate.byteRates.findLimiter(*v.derived, perSecond, now).charge(n, now)
}

// MeasureAttributes returns how many bytes a value's attributes add toward a token's max_value. An ordinary content type is
// free, because many clients send one unasked.
func MeasureAttributes(contentType string, meta []kv.Meta) int {
	const freeTypeBytes = 128
	size := max(len(contentType)-freeTypeBytes, 0)
	for _, m := range meta {
		size += len(m.Name) + len(m.Value)
	}
	return size
}
