// Package rebalance moves a running cluster from one layout (the assignment of partitions to nodes) to the
// next, when nodes join, leave, are removed or replaced, or get a new weight or zone.
//
// A topology change has three phases:
//
//   - The new layout is proposed. Client requests ignore it, while nodes copy the partitions that they will
//     gain.
//   - Both layouts are active. Requests need a quorum in each, until every replica has merged the writes made
//     in the meantime.
//   - The old layout is retired, and each node drops the records that it no longer owns.
//
// Two invariants hold throughout. Read and write quorums overlap if r + w > n, and a node ID that has left
// the cluster (is "gone") never returns.
//
// [Situation.Next] is a pure function that chooses the next step. The [Rebalancer] on the live member with
// the smallest ID polls the other members and takes that step. Two rebalancers may act concurrently, because
// each step is safe on its own. DESIGN.md explains why.
package rebalance
