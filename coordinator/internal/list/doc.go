// Package list lists the keys of a bucket. It calls as few nodes as are needed to cover every partition with
// r replicas, merges their sorted lists, and reads the keys on which they differ. A query of a secondary index works in
// the same way.
//
// Invariant: if a node's list was truncated, a page never extends beyond that list's last name. Continuing at
// [Result.Next] therefore skips no key that exists during the whole listing.
package list
