package bucket

import (
	"fmt"
	"math/bits"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Policy says how a bucket resolves concurrent writes.
type Policy uint8

// The conflict policies. Their numbers are stored on disk and must never be reused.
const (
	Siblings Policy = iota // keep all values until a write that has seen them replaces them
	LWW                    // last write wins; writes need no causal context
)

var policyNames = [...]string{Siblings: "siblings", LWW: "lww"}

// ParsePolicy is the inverse of [Policy.String].
func ParsePolicy(s string) (Policy, error) {
	for p, name := range policyNames {
		if s == name {
			return Policy(p), nil
		}
	}
	return 0, fmt.Errorf("policy %q: use siblings, or lww to show the latest value alone", s)
}

// String returns the name of the policy.
func (p Policy) String() string {
	if int(p) < len(policyNames) {
		return policyNames[p]
	}
	return fmt.Sprintf("policy %d", uint8(p))
}

// Properties are a bucket's request defaults and limits. A zero field means that the cluster's setting
// applies.
type Properties struct {
	N           int
	R, W        string        // quorums, in the syntax of request parameters
	TTL         time.Duration // default TTL for values written without one
	MaxValue    int           // maximum value size in bytes
	MaxSiblings int

	// unknownFields preserves the encoded fields that a later release has added.
	unknownFields string
}

// Factors is the set of replication factors with which a bucket's values may have been written. A request
// that specifies no n must reach its quorum for each of them.
type Widths uint16

// FactorsOf returns the set that contains only n, or the empty set if n is out of range.
func Width(n int) Widths {
	if n < 1 || n > kv.MaxN {
		return 0
	}
	return 1 << (n - 1)
}

// Has reports whether n is in the set.
func (w Widths) Has(n int) bool { return w&Width(n) != 0 }

// All returns the factors in ascending order.
func (w Widths) All() []int {
	all := make([]int, 0, bits.OnesCount16(uint16(w)))
	for n := 1; n <= kv.MaxN; n++ {
		if w.Has(n) {
			all = append(all, n)
		}
	}
	return all
}
