// Package setup adds, changes and removes links. The links themselves are stored in the bucket table.
//
// # Adding a link
//
// One node of the joining cluster, the joiner, runs each of these steps in its own cluster and in the existing one, the
// source. Every step needs all nodes of its cluster.
//
//  1. Describe: the bucket's properties and links are compared. Nothing is stored yet.
//  2. Prepare: every node stores the link as "adding", which puts its restrictions in force. The table changes in the store's
//     commit order, where writes and garbage collection rounds that assumed no link are refused from then on. All nodes
//     then raise their reap numbers, so that they refuse the records that are still in transit.
//  3. Probe: every node calls every address of the other cluster with the new token.
//  4. Scan: every node checks its records, page by page. Since step 2 it also checks each record that it stores, or a
//     record could move from a node that has not scanned it to one that has passed its key. The joiner then waits
//     until its clocks have passed those that the source had at the end of its scan.
//  5. Activate: the source, and then the joiner, check again that every node has finished, and make the link active.
//  6. Finish: earlier tokens become invalid.
//
// Step 5 requires that the joiner has no other link. Concurrent commands cannot form a cycle, because each stores both ends
// of its link first. The last one to reach step 5 would therefore see two links at its joiner.
//
// An attempt is identified by its tokens. A later attempt takes over the link in step 2, and the earlier one then fails.
// On an active link, the same steps without the scan replace the addresses, CAs and tokens.
//
// # Earlier expiries
//
// A write to an expired key may have stored a cut ([kv.Notes.Cut]), which hides everything with an earlier timestamp. A linked
// bucket gets no new cuts. The old ones cross the link in the same record as the values that they hide, and the wait in step 4
// keeps them from hiding the joiner's writes. With data types they are refused, because items could arrive without their cut.
//
// # Removing a link
//
// The link is marked as "removing", which stops its traffic. Its restrictions end when all nodes have stored that mark.
package setup
