package bucket

import (
	"fmt"
	"math/bits"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Policy says what becomes of values that were written at once.
type Policy uint8

// The policies. Their numbers are stored: they are never reused.
const (
	Siblings Policy = iota // all stay until a write that has seen them
	LWW                    // the latest is shown, and writes need no context
)

var policyNames = [...]string{Siblings: "siblings", LWW: "lww"}

// ParsePolicy reads what [Policy.String] writes.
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

// Properties are what requests on a bucket's keys go by where they choose nothing
// themselves, and limits on them. What is zero is left to the cluster.
type Properties struct {
	N           int
	R, W        string        // as requests write them
	TTL         time.Duration // of values that are written without one
	MaxValue    int           // bytes of the largest value
	MaxSiblings int

	// later are the fields that a later release has added, as they came.
	later string
}

// Widths is a set of n: those that the values of a bucket may have been written with.
// A request that chooses no n must count among the first owners for each.
type Widths uint16

// Width returns the set of n alone.
func Width(n int) Widths {
	if n < 1 || n > kv.MaxN {
		return 0
	}
	return 1 << (n - 1)
}

// Has reports whether n is in the set.
func (w Widths) Has(n int) bool { return w&Width(n) != 0 }

// All returns the numbers in the set, the lowest first.
func (w Widths) All() []int {
	all := make([]int, 0, bits.OnesCount16(uint16(w)))
	for n := 1; n <= kv.MaxN; n++ {
		if w.Has(n) {
			all = append(all, n)
		}
	}
	return all
}
