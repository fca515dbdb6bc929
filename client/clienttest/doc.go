// Package clienttest provides an in-memory cluster for testing programs that use package client:
//
//	func TestCart(t *testing.T) {
//		cluster := clienttest.New(t)
//		addToCart(cluster.Client, "milk")
//		...
//	}
//
// A [Cluster] is a single node that runs the same request code as a real node, and keeps its data in memory.
// It starts within milliseconds, and fails requests only if a test calls [Cluster.Refuse]. It accepts every
// n, r and w that a cluster of 16 nodes accepts, but stores one copy.
//
// A test that runs in a testing/synctest bubble must start its Cluster inside the bubble. Use
// [Cluster.Advance] to expire values, because the bubble's clock does not advance while a server is
// listening.
package clienttest
