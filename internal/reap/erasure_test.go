package reap

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

var poppedJob = []byte("$3\r\njob\r\n\x00")

// withReply returns r after a procedure that was issued at the given time has stored its reply.
func withReply(r kv.Record, issued time.Time, reply []byte, hasTicket bool) kv.Record {
	stored := kv.Reply{ID: idAt(issued), Data: reply}
	if hasTicket {
		stored.Ticket = &kv.Ticket{ID: stored.ID}
	}
	return r.By(1, 1, r, func(kv.Answer) bool { return false }, r.BuildAnswers([]kv.Reply{stored})...)
}

func holdsJob(r kv.Record) bool { return bytes.Contains(kv.AppendRecord(nil, r), poppedJob) }

// newErasureCluster returns a cluster in which each member holds own and an item of that key.
func newErasureCluster(t *testing.T, own kv.Record) (*cluster, *Reaper, kv.Slot) {
	t.Helper()
	c := newCluster(t, 3)
	r, h := c.newReaper(1)
	key := keysOf(h.view, 1, 1)[0]
	c.putAll(1, recordOf(siblingSpec{written: ago(time.Second)}), key.Of(kv.ItemList, "next"))
	c.putAll(1, own, key)
	return c, r, kv.Slot{Partition: 1, Key: key}
}

func runPass(t *testing.T, r *Reaper) Result {
	t.Helper()
	result, err := r.Reap(t.Context(), 1)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

// The search covers each kind of record and reply, each set of members that miss the second phase, and each order of three repairs.
// The reply must stay while it can be retried. Afterward it must leave every copy, and nothing else may change.
func TestSearchErasureOfReplies(t *testing.T) {
	issued := ago(time.Minute)
	for name, base := range map[string]kv.Record{
		"only items":      {},
		"a cut":           {Notes: &kv.Notes{Cut: toHLC(ago(time.Hour))}},
		"a value":         recordOf(siblingSpec{written: ago(time.Hour), id: idAt(ago(time.Hour))}),
		"a tombstone":     recordOf(siblingSpec{written: ago(time.Hour), deletes: true}),
		"an equal floor":  {IDFloor: idAt(issued)},
		"a higher floor":  {IDFloor: idAt(noon)},
		"an old deletion": deleted,
	} {
		for _, hasTicket := range []bool{false, true} {
			for missed := range 1<<3 - 1 {
				own := withReply(base, issued, poppedJob, hasTicket)
				checkRepairs(t, fmt.Sprintf("%s, ticket %v, missed by %03b", name, hasTicket, missed), eraseReply(t, own, missed), own, 3)
			}
		}
	}
}

// eraseReply returns the copies of own after the round that erases its reply. The members in the bit set miss the second phase.
func eraseReply(t *testing.T, own kv.Record, missed int) (copies [3]kv.Record) {
	t.Helper()
	c, r, slot := newErasureCluster(t, own)
	if runPass(t, r); !holdsJob(c.hosts[0].records[slot]) {
		t.Fatal("the reply was erased while its request could be retried")
	}
	c.now = noon.Add(r.IDMemory)
	c.before = func(to kv.NodeID, what string) error {
		if what == "apply" && missed&(1<<(to-1)) != 0 {
			return errors.New("lost")
		}
		return nil
	}
	_, _ = r.Reap(t.Context(), 1)
	for i, h := range c.hosts {
		copies[i] = h.records[slot]
	}
	return copies
}

func checkRepairs(t *testing.T, name string, copies [3]kv.Record, own kv.Record, repairs int) {
	t.Helper()
	for _, r := range copies {
		if kv.CompareVersions(r, own) != 0 || !r.SameDataAs(own) || !reflect.DeepEqual(r.Clock, own.Clock) {
			t.Fatalf("%s: %+v has become %+v", name, own, r)
		}
	}
	if merged := copies[0].Merge(copies[1]).Merge(copies[2]); holdsJob(merged) {
		t.Fatalf("%s: the reply survives the merge of all copies", name)
	}
	for pair := 0; repairs > 0 && pair < 9; pair++ {
		if next, to, from := copies, pair/3, pair%3; !next[to].Covers(next[from]) {
			next[to] = next[to].Merge(next[from])
			checkRepairs(t, name, next, own, repairs-1)
		}
	}
}

func TestOnlyRepliesWithDataAreErased(t *testing.T) {
	value := recordOf(siblingSpec{written: ago(time.Hour)})
	for reply, isErased := range map[string]bool{
		"+OK\r\n\x00": false, ":-12\r\n\x00": false, "\x01\x01\x54\x00\x00\x00": false, // the last is that of an increment
		"+job\r\n\x00": true, "$1\r\n7\r\n\x00": true, ":1\r\nmessage\x80": true, "\x01\x01\x54\x00\x00\x00job": true,
	} {
		_, r, _ := newErasureCluster(t, withReply(value, ago(time.Hour), []byte(reply), true))
		if got := runPass(t, r); (got.Reaped > 0) != isErased {
			t.Errorf("the reply %q: %+v", reply, got)
		}
	}
}

// The reply is stored after the last scan, in a record that has no other garbage.
func TestNewReplyIsScheduled(t *testing.T) {
	value := recordOf(siblingSpec{written: ago(time.Hour)})
	c, r, slot := newErasureCluster(t, value)
	runPass(t, r)
	c.putAll(1, withReply(value, noon, poppedJob, true), slot.Key)
	c.now = noon.Add(r.IDMemory)
	if runPass(t, r); holdsJob(c.hosts[0].records[slot]) {
		t.Error("the reply is still stored")
	}
}

// Release 0.8 would refuse the whole round.
func TestErasureWaitsForUpgrade(t *testing.T) {
	c, r, slot := newErasureCluster(t, withReply(kv.Record{}, ago(time.Hour), poppedJob, false))
	for _, oldest := range []release.Number{release.V08, release.V09} {
		r.OldestRelease = func() release.Number { return oldest }
		if runPass(t, r); holdsJob(c.hosts[0].records[slot]) != (oldest == release.V08) {
			t.Errorf("with release %v, the record is %+v", oldest, c.hosts[0].records[slot].Home)
		}
	}
}

func TestPendingWritesAreFinished(t *testing.T) {
	value := recordOf(siblingSpec{written: ago(time.Hour)})
	c, r, slot := newErasureCluster(t, value)
	var finished []kv.Key
	r.FinishWrites = func(_ context.Context, log kv.Key) error {
		finished = append(finished, log)
		return errors.New("no home")
	}
	runPass(t, r)
	value.Home = &kv.Home{Number: 1, Step: 1, Due: []kv.Due{{Record: poppedJob}}}
	c.putAll(1, value, slot.Key)
	for range 2 {
		c.now = c.now.Add(r.Rescan)
		runPass(t, r)
	}
	if want := []kv.Key{slot.Key, slot.Key}; !slices.Equal(finished, want) {
		t.Errorf("the home was asked to finish %v, want %v", finished, want)
	}
}
