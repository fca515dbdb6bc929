package bench

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/internal/base/splitmix"
)

// Operation is the kind of a request.
type Operation uint8

// The operations. Modify reads a key and then writes it, and its latency covers both.
const (
	Read Operation = iota
	Update
	Insert
	Modify
	operations int = iota
)

// String returns the operation's name in results.
func (o Operation) String() string { return [...]string{"read", "update", "insert", "modify"}[o] }

// Workload is a mix of operations and a key distribution.
type Workload struct {
	Name   string              `json:"name"`
	Shares [operations]float64 `json:"-"` // fraction of each Operation; the fractions add up to 1
	Keys   Distribution        `json:"distribution"`
}

// workloads holds the core workloads of YCSB (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB",
// 2010) except E, and three workloads with uniform keys.
var workloads = []Workload{
	{"a", [...]float64{Read: 0.5, Update: 0.5, Modify: 0}, Zipf},
	{"b", [...]float64{Read: 0.95, Update: 0.05, Modify: 0}, Zipf},
	{"c", [...]float64{Read: 1, Modify: 0}, Zipf},
	{"d", [...]float64{Read: 0.95, Insert: 0.05, Modify: 0}, Latest},
	{"f", [...]float64{Read: 0.5, Modify: 0.5}, Zipf},
	{"reads", [...]float64{Read: 1, Modify: 0}, Uniform},
	{"writes", [...]float64{Update: 1, Modify: 0}, Uniform},
	{"mix", [...]float64{Read: 0.5, Update: 0.5, Modify: 0}, Uniform},
}

// WorkloadNames returns the names that [ParseWorkload] accepts, separated by commas.
func WorkloadNames() string {
	names := make([]string, len(workloads))
	for i, w := range workloads {
		names[i] = w.Name
	}
	return strings.Join(names, ", ")
}

// ErrScans explains why YCSB's workload E is not supported.
var ErrScans = errors.New("YCSB's workload E is 95% scans of key ranges, which Starling does not support: " +
	"keys are placed by their hash, so adjacent keys are on different nodes")

// ParseWorkload returns the workload with the given name, ignoring case.
func ParseWorkload(name string) (Workload, error) {
	name = strings.ToLower(name)
	if name == "e" {
		return Workload{}, ErrScans
	}
	i := slices.IndexFunc(workloads, func(w Workload) bool { return w.Name == name })
	if i < 0 {
		return Workload{}, fmt.Errorf("unknown workload %q: use one of %s", name, WorkloadNames())
	}
	return workloads[i], nil
}

// nextOperation draws an operation.
func (w *Workload) nextOperation(r *rand.Rand) Operation {
	u := r.Float64()
	for op, share := range w.Shares {
		if u < share {
			return Operation(op)
		}
		u -= share
	}
	return Read // reached only if floating-point rounding makes the shares add up to less than 1
}

// hasUpdates reports whether the workload changes existing keys.
func (w *Workload) hasUpdates() bool { return w.Shares[Update]+w.Shares[Modify] > 0 }

// Distribution determines how often each key is chosen.
type Distribution string

// The key distributions of YCSB. Uniform treats all keys alike, Zipf favors a few keys scattered over the key
// space, and Latest favors the newest keys. With a million keys, the most popular one gets 3.8% of the
// requests under Zipf and 6.5% under Latest.
const (
	Uniform Distribution = "uniform"
	Zipf    Distribution = "zipf"
	Latest  Distribution = "latest"
)

// chooser draws key indexes from a distribution. It is safe for concurrent use.
type chooser struct {
	dist Distribution
	keys int64
	zipf zipf // draws popularity ranks; unused for Uniform
}

// scrambledRanks is the number of ranks from which Zipf draws before it hashes them onto the keys. As in YCSB
// 0.17, it does not depend on the number of keys, so popular keys get the same share of requests in small and
// large stores.
const scrambledRanks = 10_000_000_000

func newChooser(d Distribution, keys int64) *chooser {
	c := &chooser{dist: d, keys: keys}
	switch d {
	case Zipf:
		c.zipf = newZipf(scrambledRanks)
	case Latest:
		c.zipf = newZipf(keys)
	case Uniform:
	}
	return c
}

// next returns a random key index in [0, size). The argument size must be at least the number of keys with
// which the chooser was created. Only the Latest distribution picks keys that were added since then.
func (c *chooser) next(r *rand.Rand, size int64) int64 {
	switch c.dist {
	case Latest:
		return size - 1 - c.zipf.rank(r.Float64())
	case Zipf:
		// Hash the rank, so that popular keys are not adjacent.
		return int64(splitmix.Hash(uint64(c.zipf.rank(r.Float64()))) % uint64(c.keys))
	case Uniform:
	}
	return r.Int64N(c.keys)
}

// theta is the exponent of YCSB's Zipf distribution.
const theta = 0.99

// zipf draws ranks: rank i is (i+1)^theta times rarer than rank 0. The method
// is that of Gray et al., "Quickly Generating Billion-Record Synthetic
// Databases" (SIGMOD 1994), which needs no table. Ranks 0 and 1 are exact.
type zipf struct {
	n, zeta, eta, alpha, second float64
}

func newZipf(n int64) zipf {
	z := zipf{n: float64(n), zeta: zeta(n), alpha: 1 / (1 - theta), second: 1 + math.Pow(0.5, theta)}
	z.eta = (1 - math.Pow(2/z.n, 1-theta)) / (1 - z.second/z.zeta)
	return z
}

// zeta returns the sum of i^-theta for i from 1 to n. It adds the first terms directly and approximates the
// rest with the Euler-Maclaurin formula, which is accurate to twelve digits.
func zeta(n int64) float64 {
	const oneByOne = 1000
	var sum float64
	for i := int64(1); i <= min(n, oneByOne); i++ {
		sum += math.Pow(float64(i), -theta)
	}
	if n <= oneByOne {
		return sum
	}
	integral := func(x float64) float64 {
		return math.Pow(x, 1-theta)/(1-theta) + math.Pow(x, -theta)/2 - theta*math.Pow(x, -theta-1)/12
	}
	return sum + integral(float64(n)) - integral(oneByOne)
}

// rank maps u, which is uniform in [0, 1), to a rank.
func (z *zipf) rank(u float64) int64 {
	switch uz := u * z.zeta; {
	case uz < 1 || z.n < 2:
		return 0
	case uz < z.second || z.n < 3:
		return 1
	}
	return min(int64(z.n)-1, int64(z.n*math.Pow(z.eta*u-z.eta+1, z.alpha)))
}

// DefaultSet is the first letter of key names. A load that needs a second set of keys uses another letter.
const DefaultSet = 'k'

// appendKey appends the name of key i, padded with zeros to the given size. For example, set='k', i=42 and
// size=6 give "k00042". The name is longer if i does not fit.
func appendKey(dst []byte, set byte, i int64, size int) []byte {
	var digits [20]byte
	text := strconv.AppendInt(digits[:0], i, 10)
	dst = append(dst, set)
	for n := 1 + len(text); n < size; n++ {
		dst = append(dst, '0')
	}
	return append(dst, text...)
}

// checkKeySize returns an error if size is too small for the names of that many keys.
func checkKeySize(keys int64, size int) error {
	if least := len(appendKey(nil, DefaultSet, keys-1, 0)); size < least {
		return fmt.Errorf("a key size of %d bytes is too small: %d keys need at least %d", size, keys, least)
	}
	return nil
}
