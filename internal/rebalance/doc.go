// Package rebalance moves a running cluster from one layout (the assignment of partitions to nodes) to the
// next, when nodes join, leave, are removed or replaced, or get a new weight or zone.
//
// A topology change starts as a proposal, which client requests ignore. Nodes first copy the partitions that
// they will gain. The proposal then becomes an active layout next to the current one, and requests need a
// quorum in both until every replica has merged the writes made in the meantime. Finally the old layout is
// retired, and each node drops the records that it does not own.
//
// Two invariants hold throughout: r + w > n keeps its meaning, and a node ID that has left the cluster (is
// "gone") never returns.
//
// [Situation.Next] is a pure function that chooses the next step. The [Rebalancer] on the live member with
// the smallest ID polls the other members and takes that step. Two rebalancers may act concurrently, because
// each step is safe on its own. DESIGN.md explains why.
package rebalance
