// Package link replicates a bucket between clusters. It treats the other cluster, the peer, as one replica that is read
// and written by majority. DESIGN.md states the rules.
package link
