// Package membership tracks the nodes of a cluster. [Views] durably stores the layouts that this node knows,
// which assign partitions to nodes. [Gossip] tracks which nodes seem alive and their addresses, spreads the
// layouts, and creates a new cluster's first layout.
//
// The package maintains these invariants:
//
//   - Ownership is separate from liveness. Only a layout decides which node holds which data. Gossip may be
//     wrong about a node, and never takes data away from a node that is down.
//   - A node announces a layout only after storing it durably.
//   - A data directory is bound to at most one cluster, and two clusters never merge.
//   - A node stops if its name or id turns out to belong to another node.
//
// Gossip is built on hashicorp/memberlist, which implements SWIM (Das et al. 2002) with Lifeguard (Dadgar et
// al. 2018). DESIGN.md explains the rules that this package adds.
//
// Memberlist uses the real clock and the global random source, so a run cannot be replayed from a seed. Tests
// can still use virtual time, in a testing/synctest bubble with the network of package membershiptest.
package membership
