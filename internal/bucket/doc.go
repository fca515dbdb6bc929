// Package bucket is the table of the properties that buckets have. Every node keeps
// one, and there is no leader: a table is a value that merges, so that nodes which
// have exchanged theirs hold the same, whatever was changed where, and in which order.
//
// # Two changes at once
//
// Of two changes of the properties the later wins, by its hybrid time and, if that is
// the same, by the node that stamped it. Three things go by rules of their own:
//
//   - The policy is that of the first creation, since that is the one which may hold
//     keys: whoever creates the bucket elsewhere, having not heard of the first, gets
//     its policy, too. A bucket that was made [LWW] later stays so, whatever is changed
//     at the same time.
//   - Each creation after a delete begins a new life of the bucket. What is changed in
//     an earlier one, at a node that has not heard of the delete, counts no more once
//     the new life has begun. Lives are numbered: a deleted bucket stays as a mark.
//   - [Widths] remember every n that values may have been written with, until all nodes
//     have brought all values to one: they outlast lives, for the keys may do so.
package bucket
