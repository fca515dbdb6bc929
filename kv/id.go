package kv

import (
	"fmt"
	"strconv"
)

// NodeID identifies a node. It consists of 64 random bits that are drawn when the node's data directory is
// created. Once another node has replaced this one, the cluster rejects the id permanently. The name that
// operators use is separate: a layout maps names to ids.
type NodeID uint64

// String returns the id as sixteen hexadecimal digits.
func (id NodeID) String() string { return fmt.Sprintf("%016x", uint64(id)) }

// ParseNodeID parses the output of [NodeID.String].
func ParseNodeID(s string) (NodeID, error) {
	if len(s) != 16 {
		return 0, fmt.Errorf("node id %q: want 16 hexadecimal digits", s)
	}
	v, err := strconv.ParseUint(s, 16, 64)
	if err != nil {
		return 0, fmt.Errorf("node id %q: want 16 hexadecimal digits", s)
	}
	return NodeID(v), nil
}

// MarshalText encodes the id as sixteen hexadecimal digits.
func (id NodeID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText decodes the output of [NodeID.MarshalText].
func (id *NodeID) UnmarshalText(b []byte) error {
	v, err := ParseNodeID(string(b))
	if err != nil {
		return err
	}
	*id = v
	return nil
}
