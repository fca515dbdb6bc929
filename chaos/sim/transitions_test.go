package sim

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// TestInnerReadsNeedTheOldQuorum covers the reads that type checks and listings make while a leaderless bucket's n
// rises from 3 to 5. Only the first two replicas have the data, and the other three form a faster quorum of the new n.
func TestInnerReadsNeedTheOldQuorum(t *testing.T) {
	for _, tt := range []struct {
		name, write, command, want string // "@" stands for the key
	}{
		{"type check", "HSET @ field 1", "SADD @ member", "WRONGTYPE"},
		{"listing", "SET @ new", "KEYS @", "@"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			playResizeScene(t, 5, switchedDB, func(s *resizeScene) {
				current, stale, at := s.owners[:2], s.owners[2], s.owners[3]
				for _, m := range current {
					s.startFault(plan.Cut, m, stale, healTimeout)
					s.net.AddLag(virtual.Link{From: m.id, To: at.id}, 50*time.Millisecond)
				}
				keys := make([]*strings.Replacer, 8)
				for i := range keys {
					keys[i] = strings.NewReplacer("@", s.findKey(s.database, strconv.Itoa(i)).Name)
					s.mustCall(s.t, current[0], s.database, strings.Fields(keys[i].Replace(tt.write))...)
				}
				s.mustRun(at, func(ctx context.Context, _ *coordinator.Coordinator) error {
					_, err := at.process.PutBucket(ctx, s.databases[s.database], bucket.Change{Properties: bucket.Properties{N: 5}, KeepPolicy: true})
					return err
				})
				s.waitForNewReplicas()
				for _, key := range keys {
					got, _ := s.callDirectly(s.preferAsHome(at), s.database, strings.Fields(key.Replace(tt.command))...)
					if !slices.ContainsFunc(got, func(reply string) bool { return strings.Contains(reply, key.Replace(tt.want)) }) {
						s.t.Errorf("%s returned %q, want %s", key.Replace(tt.command), got, key.Replace(tt.want))
					}
				}
			})
		})
	}
}

// writeWeakly stores the number 20 under a new key, through the given replica.
func (s *resizeScene) writeWeakly(at *machine, label string, o coordinator.Options) kv.Key {
	key := s.findKey(s.database, label)
	s.mustRun(at, func(ctx context.Context, c *coordinator.Coordinator) error {
		_, err := c.Put(ctx, coordinator.Put{Options: o, Key: key, Value: []byte("20")})
		return err
	})
	return key
}

// turnHomesOn changes the bucket as the HTTP API does, and returns the nodes that have yet to migrate it.
func (s *resizeScene) turnHomesOn(at *machine) []string {
	s.mustRun(at, func(ctx context.Context, _ *coordinator.Coordinator) error {
		_, err := at.process.PutBucket(ctx, s.databases[s.database], bucket.Change{KeepPolicy: true, Home: true, AwaitMigration: true})
		return err
	})
	e, _ := at.process.Buckets().Get(s.databases[s.database])
	return at.process.BucketAdmin().Pending(e)
}

// TestHomesSeeWeakWrites stops the only replica that had some values, right after homes were turned on.
func TestHomesSeeWeakWrites(t *testing.T) {
	for name, tt := range map[string]struct {
		coordinator.Options

		keys int
	}{
		"n=1": {coordinator.Options{N: 1}, 510}, // more than a page of the migration
		"w=1": {coordinator.Options{W: quorum.One}, 4},
	} {
		t.Run(name, func(t *testing.T) {
			playResizeScene(t, 3, switchedDB, func(s *resizeScene) {
				only, keys := s.owners[0], make([]kv.Key, tt.keys)
				heal := func() {}
				if tt.N == 0 {
					heal = s.startFault(plan.Isolate, only, nil, healTimeout)
				}
				for i := range keys {
					keys[i] = s.writeWeakly(only, strconv.Itoa(i), tt.Options)
				}
				s.wait(100 * time.Millisecond)
				heal()
				if pending := s.turnHomesOn(only); len(pending) > 0 {
					s.t.Fatalf("the migration has not ended on %v", pending)
				}
				s.wait(20 * time.Millisecond) // the other nodes learn that it has ended
				s.startFault(plan.Kill, only, nil, healTimeout)
				for i := 0; i < len(keys) && !s.t.Failed(); i++ {
					s.expectReply(s.owners[1], "21", "INCR", keys[i].Name)
				}
				if pending := s.turnHomesOn(s.owners[1]); len(pending) > 0 {
					s.t.Errorf("a later change of the bucket starts another migration on %v", pending)
				}
			})
		})
	}
}
