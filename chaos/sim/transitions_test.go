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
	"github.com/starling-kv/starling/internal/bucket"
)

// TestInnerReadsNeedTheOldQuorum covers the reads that scripts, type checks and listings make while a leaderless bucket's n
// rises from 3 to 5. Only the first two replicas have the data, and the other three form a faster quorum of the new n.
func TestInnerReadsNeedTheOldQuorum(t *testing.T) {
	for _, tt := range []struct {
		name, write, command, want string // "@" stands for the key
	}{
		{"script", "SET @ new", "EVAL return(redis.call('GET',KEYS[1])) 1 @", "new"},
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
