// Package totals keeps the exact size of each bucket that has a quota, for every partition in one node's store.
//
// A [Tracker] counts a bucket's keys once, in the background. From then on it applies the changes that the store commits, so
// it reads no unchanged key again. If that first count is long, the totals meanwhile start from a lower bound (sample.go).
//
// The totals are saved in the store's metadata (saved.go), about once a second while they change. At a shutdown they are saved
// with a digest of the Merkle trees, and the next start trusts them if the digest still matches. Otherwise, as after a crash,
// they serve only until the bucket has been counted again. Wrong totals therefore never last.
//
// The commit goroutine only appends a summary of each change to a log. All other work happens in steps. A step takes the log
// and a snapshot of the store at the same point in time, applies the log, and continues any unfinished count in that snapshot.
// A count proceeds in name order, and applies only the changes of keys that it has passed, so that each change counts once.
//
// Keys expire without a write. A key's size is therefore a sequence of phases, and its future changes are entered in a
// schedule, by the second.
//
// Memory is bounded, at the cost of further reads in these cases:
//
//   - If the log is full, or disk damage has changed records, the affected buckets are counted again.
//   - If the schedules are full, the largest one forgets its later half. Its bucket is counted again before that half begins.
//   - A long schedule is saved with rounded times. Its bucket is counted again after a restart.
//   - The size of a collection is needed when its key's own record changes. Only large collections have a cached size.
//
// While a bucket is counted again, its previous totals stay in use, and still follow the changes.
package totals
