package sim

import (
	"bytes"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/kv"
)

// awaitErasure sends no request, and waits until no replica has a record with the text.
func (s stepScene) awaitErasure(text string) {
	s.t.Helper()
	isStored := func() (found bool) {
		for _, m := range s.owners {
			s.checkDiskError(m.process.Store().ScanLeaves(s.partition, 0, 255, kv.Key{}, func(_ kv.Key, r kv.Record, _ uint64) error {
				found = found || bytes.Contains(kv.AppendRecord(nil, r), []byte(text))
				return nil
			}))
		}
		return found
	}
	if !isStored() {
		s.t.Fatalf("no replica has stored %q", text)
	}
	for deadline := s.sched.Now() + 2*plan.IDMemory + healTimeout; isStored(); s.wait(5 * time.Second) {
		if s.sched.Now() > deadline {
			s.t.Fatalf("a replica still stores %q", text)
		}
	}
}

func TestPoppedJobIsErased(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		for _, database := range []int{ungroupedDB, wholeDB} {
			s.expectReply(database, "RPUSH "+s.findKey(database, "jobs").Name+" private public", "2")
			s.expectReply(database, "LPOP "+s.findKey(database, "jobs").Name, "private")
		}
		s.awaitErasure("private")
	})
}

// The home dies before it has applied a committed overwrite, and no client uses the database again.
func TestIdleLogIsFinished(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.expectReply(wholeDB, "SET a private", "OK")
		s.wait(time.Second)
		s.commitWithoutApply("SET a public", false)
		restart := s.startFault(plan.Kill, s.owners[0], nil, healTimeout)
		s.wait(time.Second)
		s.net.Heal()
		restart()
		s.wait(time.Second)
		s.awaitErasure("private")
	})
}
