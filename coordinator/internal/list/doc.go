// Package list lists the keys of a bucket. It asks as few nodes as cover every partition with r replicas, merges their
// sorted lists, and reads the keys on which they differ.
//
// Invariant: a page never extends beyond the end of a truncated list, so continuing at [Listed.Next] skips no key that
// exists for the whole listing.
package list
