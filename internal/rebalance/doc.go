// Package rebalance takes a cluster from one layout to the next while it serves: nodes
// join, leave, are removed or replaced, and get other weights and zones.
//
// A change begins as a proposal, which is no layout yet: whoever will own more copies
// it first. Then the proposal becomes a layout beside the one in force; requests need
// their quorums in both, until every owner has merged what was written meanwhile.
// Then the old layout retires, and each node drops what it owns no more.
//
// What to do next is a pure value, see [Situation.Next]; the [Steward] of the member
// with the smallest id that is alive asks all others and does it. If two do, nothing
// goes wrong: each step holds by itself. DESIGN.md says why.
package rebalance
