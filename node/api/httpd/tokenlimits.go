package httpd

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/parse"
)

// applyTokenLimits checks an authorized request against the limits of its derived token, and starts to count its bytes.
// A request that it refuses is not counted, or else a client that retries too often would never be served.
func (x *Exchange) applyTokenLimits() error {
	limits := x.conn.visitor.Limits()
	if limits.NoOverrides {
		if err := refuseOverrides(x.Query); err != nil {
			return err
		}
	}
	err := x.conn.visitor.AdmitBytes(0)
	x.conn.isMetered = err == nil && limits.ByteRate != 0
	return err
}

// refuseOverrides returns an error if the query chooses a quorum, the durability or a TTL. It allows r=quorum and w=quorum,
// which the client libraries need for watches and offline sync. The handlers keep these from lowering a bucket's quorums.
// They also check the parameter expires, which may repeat the key's current expiry.
func refuseOverrides(query []byte) error {
	for _, name := range []string{"r", "w", "sloppy", "sync", "ttl"} {
		value, found, err := parse.FindParam(query, name)
		if err != nil {
			return err
		}
		if found && value != "quorum" {
			return OverrideForbidden(name)
		}
	}
	return nil
}

// OverrideForbidden returns the error for a parameter or field that a token with no_overrides may not send.
func OverrideForbidden(name string) error {
	return &kv.Error{Code: kv.CodeLacksRole, Message: "the derived token may not override the bucket's settings: omit " + name}
}

// CheckValueSize returns an error if a token with the given limits may not write a value of this size.
func CheckValueSize(limits access.Limits, size int64) error {
	if limits.MaxValue != 0 && size > int64(limits.MaxValue) {
		return TooLarge(fmt.Sprintf("the derived token allows values of at most %d bytes with metadata: write a smaller value", limits.MaxValue))
	}
	return nil
}

// admitBody counts a request body toward the token's byte rate. It checks the rate again, because the client may have begun
// many uploads while it still had allowance.
func (x *Exchange) admitBody(size int) error {
	if !x.conn.isMetered {
		return nil
	}
	return AccessError(x.conn.visitor.AdmitBytes(size))
}

// countBytes counts traffic toward the byte rate of the current request's token.
func (c *conn) countBytes(n int) {
	if c.isMetered {
		c.visitor.CountBytes(n)
	}
}

// AwaitByteRate pauses a long-running response until the token's byte rate allows more, or ctx ends.
func (x *Exchange) AwaitByteRate(ctx context.Context) error {
	if wait := x.conn.visitor.CountBytes(0); wait > 0 {
		return deadline.Sleep(ctx, wait)
	}
	return nil
}

// AwaitSpareRate pauses a bulk request for up to a second if its token has little allowance to spare. The request must not
// hold a slot under the concurrency limit yet.
func (x *Exchange) AwaitSpareRate() error {
	if wait := x.conn.visitor.SpareDelay(); wait > 0 && (x.server.conns.Closing() || deadline.Sleep(x.Context(), wait) != nil) {
		return NotReady("this node is stopping: use another node")
	}
	return nil
}

// LimitPage counts up to n keys toward the token's rate, and returns how many the page may have. The request itself has
// counted for the first key, so every page makes progress.
func (x *Exchange) LimitPage(n int) int {
	if n <= 1 {
		return n
	}
	return 1 + x.conn.visitor.TakeSpare(n-1)
}

// AwaitKeys waits until the token's rate allows n keys, for a request that cannot be shortened. After maxWait, it overdraws
// the allowance, so that even the lowest rate admits the largest request. That fails if another request has just done so.
func (x *Exchange) AwaitKeys(n int, maxWait time.Duration) error {
	for left, began := n-x.LimitPage(n), time.Now(); ; {
		if err := x.AwaitSpareRate(); err != nil || left == 0 {
			return err
		}
		if time.Since(began) >= maxWait {
			return AccessError(x.conn.visitor.AdmitKeys(left))
		}
		if x.conn.visitor.AdmitKeys(1) == nil { // each round counts like the request for a page
			left -= x.LimitPage(left)
		}
	}
}
