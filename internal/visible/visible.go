// Package visible counts the values that a client sees in a record. Key listings, usage estimates and backups share it,
// so that they agree on which keys exist.
package visible

import "github.com/starling-kv/starling/kv"

// CountValues returns the number of values that a client sees in r at the time now. The argument since is the time when
// the key last expired, and lww says whether the bucket's policy is last write wins.
func CountValues(r *kv.Record, now, since kv.HLC, lww bool) (n int) {
	if !lww {
		values, _ := r.Visible(now.Time())
		n = len(values)
		if _, on, counts := r.Counter(since); counts {
			n = 1 + len(r.Beside(values, on))
		}
	}
	if n == 0 && (lww || !r.Plain()) && r.Shows(since) {
		n = 1 // for example, a counter that has only increments still shows one value
	}
	return n
}
