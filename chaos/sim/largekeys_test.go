package sim

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// These scenes cover the commands that must not block a standalone database for as long as its data is large.

func (s stepScene) addLargeSet(key string) {
	s.expectReply(wholeDB, "SADD "+key+numberWords("m%d", 1500), "1500")
}

// readStoredSet returns a replica's summary of a set, and the time of its key's last cut.
func (s stepScene) readStoredSet(node int, key string) (kv.Items, kv.HLC) {
	store := s.owners[node].process.Store()
	slot := kv.Slot{Partition: s.partition, Key: kv.Key{Bucket: s.databases[wholeDB], Name: key}}
	items, _ := store.ItemsOf(slot, kv.ItemSet)
	own, _ := store.Get(slot)
	return items, own.Over(0)
}

func TestLargeKeyIsCutByEveryOverwrite(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, command := range []string{
		"UNLINK big", "SET big v", "MSET big v other v", "RENAME small big", "COPY small big REPLACE", "SUNIONSTORE big small",
		"ZUNIONSTORE big 1 small", "BITOP NOT big none", "EXPIRE big 0", "FLUSHDB",
	} {
		playStepScene(t, 1, func(s stepScene) {
			s.addLargeSet("big")
			s.runClients(func() { s.send(1, wholeDB, "SADD small m1", command) })
			if _, cut := s.readStoredSet(0, "big"); cut == 0 {
				s.t.Errorf("%s has not cut the key", command)
			}
		})
	}
}

func TestReusedKeyIsCountedBesideItsSweep(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.addLargeSet("big")
		s.runClients(func() {
			s.transact(1, wholeDB, "DEL big", "SADD big m999")
			for i := range 30 {
				if got := s.send(i%3, wholeDB, fmt.Sprint("SADD big m", 50*i), "SCARD big")[1]; got != strconv.Itoa(i+2) {
					s.t.Errorf("counted %s members, want %d", got, i+2)
				}
			}
		})
		s.wait(time.Second)
		s.expectReply(wholeDB, "SCARD big", "31")
		s.wait(time.Second)
		items, cut := s.readStoredSet(0, "big")
		if n, known := items.Count(cut); n != 31 || !known {
			s.t.Errorf("after the sweep, the summary %+v does not give the count", items)
		}
	})
}

func TestSweepAbortsNoTransaction(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.addLargeSet("big")
		s.runClients(func() {
			got := s.send(1, wholeDB, "DEL big", "WATCH big", "INCR n", "INCR n", "INCR n", "MULTI", "SADD big m1", "EXEC")
			if got[7] != "1" {
				s.t.Errorf("EXEC replied %q, although nobody has changed the key", got[7])
			}
		})
		s.wait(time.Second)
		for node, m := range s.owners {
			items, cut := s.readStoredSet(node, "big")
			slot := kv.Slot{Partition: s.partition, Key: kv.Key{Bucket: s.databases[wholeDB], Name: "big"}}
			if n, ok := m.process.Store().CountLive(slot, kv.ItemSet, items, cut); n != 1 || !ok {
				s.t.Errorf("replica %d counts %d members without a scan (%v), want 1", node, n, ok)
			}
		}
		s.expectReply(wholeDB, "SCARD big", "1")
	})
}

func TestKeyCountIncludesWritesThatHomeMissed(t *testing.T) {
	playStepScene(t, 4, func(s stepScene) {
		s.expectReply(wholeDB, "MSET"+numberWords("k%d v", 1100), "OK")
		s.expectReply(wholeDB, "DBSIZE", "1100")
		s.wait(time.Second)
		rejoin := s.startFault(plan.Isolate, s.owners[0], nil, time.Hour)
		s.runClients(func() {
			if got := s.send(2, wholeDB, "MSET a 1 y 1", "SADD z m", "DEL k5", "DBSIZE")[3]; got != "1102" {
				s.t.Errorf("counted %s keys with a node down", got)
			}
		})
		s.wait(time.Second)
		rejoin()
		s.expectReply(wholeDB, "DBSIZE", "1102")
	})
}

func TestKeyCountSeesWholeSteps(t *testing.T) {
	playStepScene(t, 2, func(s stepScene) {
		s.expectReply(wholeDB, "MSET a v"+numberWords("k%d v", 1100), "OK")
		s.runBeside(func(i int) { s.send(1, wholeDB, []string{"RENAME a z", "RENAME z a"}[i%2]) }, func() {
			for i := range 12 {
				if got := s.send(i%3, wholeDB, fmt.Sprint("DEL k", i), "DBSIZE")[1]; got != strconv.Itoa(1100-i) {
					s.t.Errorf("counted %s keys, want %d", got, 1100-i)
				}
			}
		})
	})
}
