package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

// buildResized has the n of the bucket change a few times, at nodes that do not always reach the
// others, while clients go by it at all nodes. Sometimes the values have come to the new n
// before the next change.
func (s *sceneBuilder) buildResized() {
	s.Repairs.OldWrites = s.between(1200*time.Millisecond, 3*time.Second)
	end := s.between(2*time.Second, 12*time.Second)
	for range 1 + s.rng.IntN(4) {
		at := s.between(0, end)
		s.addFault(at, at+1, ChangeN, s.rng.IntN(s.Nodes), s.rng.IntN(s.Nodes))
		if s.flipCoin() {
			s.addFault(max(0, at-s.between(0, 100*time.Millisecond)), at+s.between(time.Millisecond, 3*time.Second), Isolate, s.rng.IntN(s.Nodes), 0)
		}
	}
	for at := 10 * time.Millisecond; at < end+time.Second; at += s.between(20*time.Millisecond, 400*time.Millisecond) {
		for i, kind := range []OpKind{Write, Read} {
			o := s.addOp(at+time.Duration(i)*s.between(time.Millisecond, 100*time.Millisecond), kind, s.rng.IntN(s.Nodes), 1)
			o.N, o.R, o.BucketDefaults, o.Client = s.Nodes, 1, true, s.client+i
			o.Timeout = s.between(100*time.Millisecond, time.Second) | 1
			if kind == Read {
				o.Context = NoContext
			}
		}
	}
}

// changeN has a node change the n of the bucket.
func (w *world) changeN(f Fault) {
	m := w.machines[f.Node]
	if m.process == nil {
		return
	}
	core, n := m.process.Core, 1+f.Other
	w.requests.Go(func() {
		ctx, cancel := context.WithTimeout(context.Background(), operatorTimeout)
		defer cancel()
		unheard, err := core.PutBucket(ctx, DefaultKey(0).Bucket, bucket.Change{Properties: bucket.Properties{N: n}, Keep: true})
		w.sched.Post("n changed at "+m.name, func(uint64) { w.sched.Tracef("%s: n=%d, unheard %v, %v", m.name, n, unheard, err) })
	})
}

// waitForNewN waits until all values of the bucket have its last n.
func (w *world) waitForNewN() {
	for begun := w.sched.Now(); slices.ContainsFunc(w.members(), (*machine).hasMixedN); w.wait(time.Second) {
		if w.sched.Now()-begun > healTimeout {
			w.violatef("buckets", "values do not come to the last n of their bucket on a healed cluster: %s", w.describeBucket())
			return
		}
	}
}

// hasMixedN reports whether the node knows of values with several n.
func (m *machine) hasMixedN() bool { return m.process != nil && len(m.process.Buckets().Mixed()) > 0 }

// describeBucket says what each node knows of the bucket.
func (w *world) describeBucket() string {
	var all []string
	for _, m := range w.members() {
		if m.process != nil {
			e, _ := m.process.Buckets().Get(DefaultKey(0).Bucket)
			all = append(all, fmt.Sprintf("%s: %+v", m.name, e))
		}
	}
	return strings.Join(all, "; ")
}
