package bench

import (
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

func TestParseWorkload(t *testing.T) {
	for name := range strings.SplitSeq(WorkloadNames(), ", ") {
		w, err := ParseWorkload(strings.ToUpper(name))
		sum := 0.0
		for _, share := range w.Shares {
			sum += share
		}
		if err != nil || w.Name != name || math.Abs(sum-1) > 1e-9 {
			t.Errorf("%s: %+v, %v", name, w, err)
		}
	}
	if _, err := ParseWorkload("e"); !errors.Is(err, ErrScans) {
		t.Errorf("workload e: %v", err)
	}
	if _, err := ParseWorkload("g"); err == nil || !strings.Contains(err.Error(), WorkloadNames()) {
		t.Errorf("workload g: %v", err)
	}
}

func TestOperationMix(t *testing.T) {
	const draws = 100_000
	for _, w := range workloads {
		var counts [operations]float64
		r := newRand(1)
		for range draws {
			counts[w.nextOperation(r)]++
		}
		for op, share := range w.Shares {
			if got := counts[op] / draws; math.Abs(got-share) > 0.01 {
				t.Errorf("workload %s: %v has a share of %.3f, want %.3f", w.Name, Operation(op), got, share)
			}
		}
	}
}

func newRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 0)) }

// Popularity rank i must be drawn in proportion to (i+1)^-theta. The sampling method is approximate, so from
// the third rank on the test allows an error of a sixth.
func TestZipfRankFrequencies(t *testing.T) {
	const n, draws = 1000, 2_000_000
	z := newZipf(n)
	counts := make([]float64, n)
	r := newRand(1)
	for range draws {
		counts[z.rank(r.Float64())]++
	}
	for _, span := range [][2]int{{0, 1}, {1, 2}, {2, 4}, {4, 10}, {10, 30}, {30, 100}, {100, 300}, {300, 1000}} {
		var got, want float64
		for i := span[0]; i < span[1]; i++ {
			got += counts[i] / draws
			want += math.Pow(float64(i+1), -theta) / z.zeta
		}
		if math.Abs(got-want) > 0.2*want {
			t.Errorf("ranks %d to %d: share %.4f, want %.4f", span[0], span[1], got, want)
		}
	}
}

// zeta(10^10) must equal the precomputed constant in YCSB's source code.
func TestZeta(t *testing.T) {
	if got, want := zeta(scrambledRanks), 26.46902820178302; math.Abs(got-want) > 1e-9 {
		t.Errorf("ten billion terms: %.14f, want %.14f", got, want)
	}
	var sum float64
	for i := int64(1); i <= 1200; i++ {
		sum += math.Pow(float64(i), -theta)
		if got := zeta(i); math.Abs(got-sum) > 1e-11 {
			t.Fatalf("%d terms: %.14f, want %.14f", i, got, sum)
		}
	}
}

// The most popular key gets the same share of the requests whatever the number
// of keys: 1/zeta(10^10), 3.8%. The next one gets 2^-theta of that, 1.9%.
func TestZipfMatchesYCSB(t *testing.T) {
	const draws = 1_000_000
	for _, keys := range []int64{10_000, 1_000_000} {
		c, r := newChooser(Zipf, keys), newRand(1)
		counts := make([]float64, keys)
		for range draws {
			counts[c.next(r, keys)]++
		}
		slices.Sort(counts)
		for i, want := range []float64{0.0378, 0.0190} {
			if got := counts[keys-1-int64(i)] / draws; math.Abs(got-want) > 0.001 {
				t.Errorf("%d keys, number %d in popularity: %.4f of the requests, want %.4f", keys, i+1, got, want)
			}
		}
	}
}

func TestChooserStaysInBounds(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		keys := rapid.Int64Range(1, 300).Draw(t, "keys")
		size := keys + rapid.Int64Range(0, 50).Draw(t, "added")
		dist := rapid.SampledFrom([]Distribution{Uniform, Zipf, Latest}).Draw(t, "distribution")
		c := newChooser(dist, keys)
		r := newRand(rapid.Uint64().Draw(t, "seed"))
		for range 100 {
			key := c.next(r, size)
			if key < 0 || key >= size || dist != Latest && key >= keys {
				t.Fatalf("key %d of %d, %d at first", key, size, keys)
			}
		}
	})
}

func TestLatestPrefersTheNewest(t *testing.T) {
	c := newChooser(Latest, 1000)
	r := newRand(1)
	newest := 0
	for range 1000 {
		if c.next(r, 1500) >= 1490 {
			newest++
		}
	}
	if newest < 300 {
		t.Errorf("%d of 1000 draws are of the ten newest keys", newest)
	}
}

// Zipf scatters the popular keys over the key space.
func TestZipfIsSpread(t *testing.T) {
	c := newChooser(Zipf, 1000)
	r := newRand(1)
	counts := make([]int, 1000)
	for range 100_000 {
		counts[c.next(r, 1000)]++
	}
	top := slices.Index(counts, slices.Max(counts))
	if top < 10 {
		t.Errorf("the most popular key is number %d", top)
	}
}

func TestKeyNames(t *testing.T) {
	for _, tt := range []struct {
		i    int64
		size int
		want string
	}{{0, 5, "k0000"}, {42, 5, "k0042"}, {123456, 5, "k123456"}, {7, 0, "k7"}} {
		if got := string(appendKey(nil, DefaultSet, tt.i, tt.size)); got != tt.want {
			t.Errorf("key %d of %d bytes: %q, want %q", tt.i, tt.size, got, tt.want)
		}
	}
	if checkKeySize(10_000, 5) != nil || checkKeySize(10_001, 5) == nil {
		t.Error("k9999 fits in 5 bytes, k10000 does not")
	}
}

func TestCoprimeVisitsAll(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.Int64Range(1, 2000).Draw(t, "n")
		stride, seen := coprimeStride(n), make(map[int64]bool)
		for i := range n {
			seen[i*stride%n] = true
		}
		if int64(len(seen)) != n {
			t.Fatalf("stride %d visits %d of %d", stride, len(seen), n)
		}
	})
}
