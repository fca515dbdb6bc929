// Package hotkeys estimates which keys receive the most requests, from a random sample of the requests.
//
// A node counts its samples with the Misra-Gries algorithm, which needs a fixed number of counters however many
// keys there are. A key that receives more than one in [MaxKeys] of the samples always has a counter. A count
// never exceeds the key's true number of samples.
package hotkeys

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

const (
	// SampleInterval is the average number of requests per sample.
	SampleInterval = 64
	// MaxKeys is the number of keys that a node counts in each window.
	MaxKeys = 512
	// window is the period after which a node starts new counters. A report covers the current window and the
	// previous one.
	window = 30 * time.Second
)

// ShouldSample decides whether to record a request. The choice is random, because a fixed interval would miss
// keys in a workload that repeats a sequence of requests. It takes no lock and reads no clock.
func ShouldSample() bool { return rand.Uint32()%SampleInterval == 0 }

// Key is the estimated load on one key.
type Key struct {
	Bucket  string        `json:"bucket"`
	Key     jsontext.Text `json:"key"`
	Reads   float64       `json:"reads_per_second"`
	Writes  float64       `json:"writes_per_second"`
	Samples int           `json:"samples"` // number of requests on which the estimate rests
}

// Tracker counts the sampled requests of one node. The zero value is ready to use, and safe for concurrent use.
type Tracker struct {
	mu                sync.Mutex
	began             time.Time // start of the current window
	current, previous counters
}

// counters holds the samples of one window.
type counters map[kv.Key]*counter

type counter struct {
	reads, writes int // samples since the key got this counter
	credit        int // the same samples, minus one for each sample that found no free counter
}

// Record counts a request that [ShouldSample] has chosen.
func (t *Tracker) Record(key kv.Key, isWrite bool) {
	if len(key.Name) > kv.MaxKeyBytes { // the request will be refused, and its key could be megabytes long
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceWindow()
	c := t.current[key]
	if c == nil {
		if len(t.current) == MaxKeys {
			t.current.evictRareKeys()
			return
		}
		c = new(counter)
		t.current[kv.Key{Bucket: strings.Clone(key.Bucket), Name: strings.Clone(key.Name)}] = c
	}
	c.credit++
	if isWrite {
		c.writes++
	} else {
		c.reads++
	}
}

// evictRareKeys takes one credit from every key, and frees the counters that have none left. Each credit came
// from one sample, so the cost per sample is constant on average.
func (all counters) evictRareKeys() {
	for key, c := range all {
		if c.credit--; c.credit == 0 {
			delete(all, key)
		}
	}
}

// advanceWindow starts a new window if the current one has ended, and returns the age of the current window.
func (t *Tracker) advanceWindow() time.Duration {
	switch age := time.Since(t.began); {
	case age < window:
		return age
	case age < 2*window:
		t.began, t.current, t.previous = t.began.Add(window), counters{}, t.current
		return age - window
	}
	t.began, t.current, t.previous = time.Now(), counters{}, nil
	return 0
}

// Estimate returns the recently sampled keys with their average request rates, busiest first.
func (t *Tracker) Estimate() []Key {
	t.mu.Lock()
	covered := t.advanceWindow()
	if len(t.previous) > 0 {
		covered += window
	}
	perSample := SampleInterval / max(covered, time.Second).Seconds()
	all := make([]Key, 0, len(t.current)+len(t.previous))
	for _, counted := range []counters{t.previous, t.current} {
		for key, c := range counted {
			all = append(all, Key{
				Bucket: key.Bucket, Key: jsontext.Text(key.Name), Samples: c.reads + c.writes,
				Reads: float64(c.reads) * perSample, Writes: float64(c.writes) * perSample,
			})
		}
	}
	t.mu.Unlock()
	return Merge(all)
}

// Merge adds up the estimates for the same key, such as those of several nodes, and sorts the keys busiest first.
func Merge(all []Key) []Key {
	merged, index := make([]Key, 0, len(all)), make(map[kv.Key]int, len(all))
	for _, k := range all {
		name := kv.Key{Bucket: k.Bucket, Name: string(k.Key)}
		i, known := index[name]
		if !known {
			index[name], merged = len(merged), append(merged, k)
			continue
		}
		merged[i].Reads += k.Reads
		merged[i].Writes += k.Writes
		merged[i].Samples += k.Samples
	}
	slices.SortFunc(merged, func(a, b Key) int {
		return cmp.Or(cmp.Compare(b.Reads+b.Writes, a.Reads+a.Writes), cmp.Compare(a.Bucket, b.Bucket), cmp.Compare(a.Key, b.Key))
	})
	return merged
}
