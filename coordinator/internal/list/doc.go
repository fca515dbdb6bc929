// Package list lists the keys of a bucket. It calls as few nodes as are needed to cover every partition with
// r replicas, merges their sorted lists, and reads the keys on which they differ.
//
// Invariant: a page never extends beyond the end of a truncated list, so continuing at [Result.Next]
// skips no key that exists for the whole listing.
package list
