package usage

import (
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/ring"
)

// groupBucket has a single partition.
const groupBucket = "jobs~one"

// A replicaState describes a node that responds. Nodes are numbered by their positions among the owners of groupBucket.
type replicaState struct {
	bytes uint64
	hints map[int]int   // by target
	lost  map[int]int64 // when the node lost contact with each peer, in seconds
}

type replicaStates map[int]replicaState

// measureGroup runs both rounds of a measurement.
func measureGroup(l *ring.Layout, second int64, n int, states replicaStates) Measurement {
	first, _ := bucket.PartitionRange(groupBucket, l.Partitions(), l.Partition)
	p, owners := uint16(first), l.Owners(ring.Partition(first))
	probes := make(map[kv.NodeID]schema.NodeUsage)
	for rank, s := range states {
		probe := schema.NodeUsage{Hints: make(map[kv.NodeID]map[uint16]int), Uncompared: make(map[kv.NodeID]int64)}
		for target, count := range s.hints {
			probe.Hints[owners[target]] = map[uint16]int{p: count}
		}
		for peer, at := range s.lost {
			probe.Uncompared[owners[peer]] = at * 1000
		}
		probes[owners[rank]] = probe
	}
	m := Measurement{
		Layout: l, Reports: make(map[kv.NodeID]schema.NodeUsage), Replicas: func(string) int { return n }, Time: time.Unix(second, 0),
	}
	m.Lag, m.Asked, m.Lagging = AssessLag(probes)
	for rank, s := range states {
		id, r := owners[rank], schema.NodeUsage{Layout: l.Hash().String()}
		if s.bytes > 0 && (slices.Contains(m.Lagging, id) || AssignPartitions(l, m.Asked, id)[p]) {
			r.Buckets = map[string]schema.Usage{groupBucket: {Bytes: s.bytes, Exact: true}}
			r.Partitions = map[string]schema.PartitionSizes{groupBucket: {{Partition: p, Bytes: s.bytes}}}
		}
		m.Reports[id] = r
	}
	return m
}

// The true size is always 500. Stale replicas have less or more.
func TestStaleReplicaIsPassedOver(t *testing.T) {
	type hints = map[int]int
	type lost = map[int]int64
	l := computeLayout(t, 5)
	for _, stale := range []uint64{0, 100, 900} {
		for name, c := range map[string]struct {
			n       int
			states  replicaStates
			isExact bool
		}{
			"only hints show it":    {3, replicaStates{0: {bytes: stale}, 1: {bytes: 500}, 2: {500, hints{0: 7}, nil}}, true},
			"a pause without hints": {3, replicaStates{0: {stale, nil, lost{1: 5, 2: 5}}, 1: {bytes: 500}, 2: {bytes: 500}}, true},
			"a partition without hints": {3, replicaStates{
				0: {stale, nil, lost{1: 6, 2: 6}}, 1: {500, nil, lost{0: 5}}, 2: {500, nil, lost{0: 5}},
			}, true},
			"the holder of the hints is down": {3, replicaStates{0: {stale, nil, lost{1: 5, 2: 5}}, 1: {500, nil, lost{0: 5, 2: 8}}}, false},
			"the whole cluster has restarted": {3, replicaStates{
				0: {stale, nil, lost{1: 5, 2: 5}}, 1: {500, hints{0: 7}, lost{0: 5, 2: 5}}, 2: {500, nil, lost{0: 5, 1: 5}},
			}, false},
			"two stale replicas have compared": {3, replicaStates{
				0: {stale, nil, lost{2: 5}}, 1: {stale, nil, lost{2: 5}}, 2: {500, hints{0: 7, 1: 7}, lost{0: 5, 1: 5}},
			}, false},
			"all replicas have hints": {3, replicaStates{0: {stale, hints{1: 1}, nil}, 1: {500, hints{0: 90}, nil}}, false},
			"the only replica":        {1, replicaStates{0: {500, nil, lost{1: 5, 2: 5}}, 1: {0, hints{0: 7}, nil}, 2: {}}, false},
			"the others are down":     {3, replicaStates{1: {500, hints{0: 7, 2: 7}, lost{0: 5, 2: 5}}}, false},
		} {
			m := measureGroup(l, 10, c.n, c.states)
			known, ok := KnownSizes{}.Update(m, nil, map[string]uint64{groupBucket: 1})
			if got := known.SumBuckets()[groupBucket]; got != 500 || !ok {
				t.Errorf("%s, with %d stale bytes: the quota applies to %d bytes, %v", name, stale, got, ok)
			}
			if got, found := Sum(m)[groupBucket]; !found || got.Exact != c.isExact || (got.Exact && got.Bytes != 500) {
				t.Errorf("%s, with %d stale bytes: the list has %+v, %v", name, stale, got, found)
			}
		}
	}
}

// A replica returns after the others have failed. Its old total does not count, but its new writes and deletes do.
func TestLoneStaleReplica(t *testing.T) {
	l := computeLayout(t, 5)
	alone := func(bytes uint64) replicaStates {
		return replicaStates{0: {bytes: bytes, lost: map[int]int64{1: 0, 2: 0}}, 3: {}}
	}
	var known KnownSizes
	var previous *Measurement
	for i, step := range []struct {
		states replicaStates
		want   uint64
	}{
		{replicaStates{1: {bytes: 500}, 2: {bytes: 500}}, 500},
		{alone(100), 500},
		{alone(130), 530},
		{alone(130), 530},
		{replicaStates{3: {}}, 530},
		{alone(130), 530},
		{alone(0), 400},
		{replicaStates{0: {bytes: 410}, 1: {bytes: 410}}, 410},
		{replicaStates{0: {bytes: 600, lost: map[int]int64{1: 8, 2: 0}}}, 600}, // the survivor's total is the latest
	} {
		m := measureGroup(l, int64(i+1), 3, step.states)
		known, _ = known.Update(m, previous, map[string]uint64{groupBucket: 0})
		previous = &m
		if got := known.SumBuckets()[groupBucket]; got != step.want {
			t.Errorf("step %d: %d bytes, want %d", i, got, step.want)
		}
	}
}
