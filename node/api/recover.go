package api

import (
	"math/bits"
	"time"

	"github.com/valyala/fasthttp"
)

// CopyState says whether a node's copies of partitions descend from the cluster's original data.
type CopyState struct {
	// Intact are the partitions whose data the node has kept, or has copied from a node that had.
	Intact PartitionSet `json:"intact_bitmap"`
	// Lost are the partitions of which every replica lost its disk, until an operator acknowledges
	// that. LostSince is when the node found the first of them.
	Lost      []int     `json:"lost_partitions,omitempty"`
	LostSince time.Time `json:"lost_since,omitzero"`
}

// PartitionSet is a bitmap in which partition p is bit p%8 of byte p/8. In JSON it is base64.
type PartitionSet []byte

// Has reports whether the partition is in the set.
func (s PartitionSet) Has(p int) bool { return p/8 < len(s) && s[p/8]&(1<<(p%8)) != 0 }

// Add adds a partition and, like append, returns the updated set.
func (s PartitionSet) Add(p int) PartitionSet {
	for len(s) <= p/8 {
		s = append(s, 0)
	}
	s[p/8] |= 1 << (p % 8)
	return s
}

// Remove removes a partition from the set.
func (s PartitionSet) Remove(p int) {
	if s.Has(p) {
		s[p/8] &^= 1 << (p % 8)
	}
}

// List returns the partitions in ascending order.
func (s PartitionSet) List() (partitions []int) {
	for i, b := range s {
		for ; b != 0; b &= b - 1 {
			partitions = append(partitions, 8*i+bits.TrailingZeros8(b))
		}
	}
	return partitions
}

// acknowledgeLoss ends this node's report of lost partitions, and responds with the node's state.
func (s *Server) acknowledgeLoss(x *exchange) error {
	return s.applyDecision(x, s.repairs.AcknowledgeLoss)
}

// confirmStart lets this node take part without the confirmation of the members that are down, and
// responds with the node's state. The node may need a moment before it reports that it takes part.
func (s *Server) confirmStart(x *exchange) error { return s.applyDecision(x, s.repairs.ConfirmStart) }

// applyDecision applies an operator's decision, which has no parameters.
func (s *Server) applyDecision(x *exchange, apply func() error) error {
	if _, err := parseQuery(x.query, []param[struct{}](nil)); err != nil {
		return err
	}
	if err := apply(); err != nil {
		return err
	}
	x.answerJSON(fasthttp.StatusOK, s.repairs.Repairs())
	return nil
}
