// Package proxy sits between a node and the nodes that dial it, and delays or drops frames of the protocol
// between nodes. This simulates a peer that is degraded but not down ("gray failure", Huang et al., HotOS
// 2017), without any support from the nodes. The proxy drops only whole frames, and never touches the
// handshake.
package proxy
