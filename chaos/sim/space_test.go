package sim

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
)

// Consumers drain a queue whichever disks are full, and refused producers do not use up the reserve.
func TestQueueDrainsOnFullDisks(t *testing.T) {
	for _, full := range [][]int{{0, 1, 2}, {1, 2}, {0, 2}, {0, 1}} {
		t.Run(fmt.Sprint(full), func(t *testing.T) {
			playGroupScene(t, func(s groupScene) {
				const jobs = 10
				var want [jobs][]string
				for i := range jobs {
					s.mustCall("RPUSH", "jobs", strconv.Itoa(i))
					want[i] = s.mustCall("LINDEX", "jobs", "-1")
				}
				for _, i := range full {
					s.injectFault(plan.Fault{Kind: plan.FullDisk, Node: s.owners[i].index, Size: roomForRemovals})
				}
				s.wait(5 * time.Second)
				begun := s.sched.Now()
				for i := range jobs {
					s.callDirectly(s.owners[i%3], wholeDB, "RPUSH", "jobs", fmt.Sprint("late", i))
					if got := s.mustCall("LPOP", "jobs"); !slices.Equal(got, want[i]) {
						s.t.Fatalf("LPOP returned %q, want %q", got, want[i])
					}
				}
				s.checkFewPushes(s.sched.Now() - begun)
			})
		})
	}
}

// checkFewPushes allows only the pushes by which a home learns of its full replicas, every three seconds.
func (s groupScene) checkFewPushes(took time.Duration) {
	s.t.Helper()
	left := slices.DeleteFunc(s.mustCall("LRANGE", "jobs", "0", "-1"), func(e string) bool { return !strings.Contains(e, "late") })
	s.t.Logf("%q were stored within %v", left, took)
	if n := len(left); n > min(2, 1+int(took/(3*time.Second))) || len(slices.Compact(left)) < n {
		s.t.Error("too many pushes were stored")
	}
}
