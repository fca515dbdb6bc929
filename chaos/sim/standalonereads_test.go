package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/virtual"
	"github.com/starling-kv/starling/coordinator"
)

// These scenes concern GETs that compare digests in a bucket that is one group.

// compareReadPaths reads each key on both paths through every node. The fast path must serve the keys in fast.
func (s groupScene) compareReadPaths(when string, fast []string, others ...string) {
	s.t.Helper()
	for _, m := range s.owners {
		for _, name := range slices.Concat(fast, others) {
			_ = s.runRequest("compare", func(ctx context.Context) error {
				c, key, reads := m.process.Coordinator(), s.keyOf(name), []coordinator.ValueRead{{Name: name}}
				c.ReadValues(ctx, coordinator.Options{}, key.Bucket, reads)
				want, err := c.Query(ctx, coordinator.Query{Key: key, Kinds: true})
				got := reads[0]
				isSame := got.Exists == want.Own.Exists && slices.Equal(got.Data, want.Own.Data) && len(want.Kinds) == 0
				if err != nil || (got.Done && !isSame) || (!got.Done && slices.Contains(fast, name)) {
					s.t.Errorf("%s, %s read %+v, want %+v (%v)", when, m.name, got, want.Own, err)
				}
				return nil
			})
		}
	}
}

func TestStandaloneGetsEqualQueries(t *testing.T) {
	playGroupScene(t, func(s groupScene) {
		for line := range strings.SplitSeq("MSET plain 1 deleted 1 old 1;SET plain 2;SET empty ;INCRBY counter 7;SET lasting v EX 9000;"+
			"SET expired v PX 100;DEL deleted;RENAME old new;HSET hash f v;RPUSH list v;SADD replaced v;SET replaced v;"+
			"SET large "+strings.Repeat("v", 100_000), ";") {
			s.mustCall(strings.Split(line, " ")...)
		}
		log := s.keyOf("k").Log()
		fast := strings.Fields("plain empty counter lasting new replaced missing")
		others := append(strings.Fields("expired deleted old hash list large"), log.Name)
		s.wait(time.Second)
		s.compareReadPaths("with a log record", fast)
		s.compareReadPaths("with a log record", nil, others...)
		s.awaitCollection(log)
		s.compareReadPaths("without a log record", fast)
		s.compareReadPaths("without a log record", nil, others...)
	})
}

// A write is acknowledged while the followers have it only in their log records, and one of them may not have it at all.
func TestStandaloneGetSeesUnappliedWrite(t *testing.T) {
	for _, missesLog := range []bool{false, true} {
		playStepScene(t, 1, func(s stepScene) {
			s.expectReply(wholeDB, "MSET a old b old", "OK")
			s.wait(time.Second)
			s.commitWithoutApply("SET b new", missesLog)
			matched := 0
			for range 16 { // a read may give up on a slow reply
				reads := []coordinator.ValueRead{{Name: "a"}, {Name: "b"}}
				s.runClients(func() {
					s.owners[2].process.Coordinator().ReadValues(s.t.Context(), coordinator.Options{}, s.databases[wholeDB], reads)
				})
				if reads[1].Done && string(reads[1].Data) != "new" {
					s.t.Fatalf("read %q after the write was acknowledged", reads[1].Data)
				}
				if reads[0].Done {
					matched++
				}
			}
			if !missesLog && matched == 0 {
				s.t.Error("no read was served for the key without a pending write")
			}
		})
	}
}

// commitWithoutApply runs a write at the home, whose messages stall from the commit on. If lastMisses is set, the last
// replica does not get the log record either.
func (s stepScene) commitWithoutApply(command string, lastMisses bool) {
	link := func(from, to int) virtual.Link { return virtual.Link{From: s.owners[from].id, To: s.owners[to].id} }
	if lastMisses {
		s.net.Stall(link(0, 2))
	}
	resumeAcks := s.net.Stall(link(1, 0), link(2, 0))
	s.scheduleAfter(50*time.Millisecond, "commit", func() {
		s.net.Stall(link(0, 1), link(0, 2))
		resumeAcks()
	})
	s.expectReply(wholeDB, command, "OK")
}

// A writer increments two keys together, so no read of a pipeline may return less than an earlier one, or an acknowledged write.
func TestStandalonePipelinesAreLinearizable(t *testing.T) {
	playStepScene(t, 3, func(s stepScene) {
		s.expectReply(wholeDB, "MSET a 0 b 0", "OK")
		var n batchCounts
		s.net.OnRequest = n.countRequest
		s.net.AddDelay(3 * time.Millisecond)
		readPipeline := func(node, least int) int {
			for _, reply := range s.send(node, wholeDB, "GET a", "GET b", "GET a") {
				got, _ := strconv.Atoi(reply)
				if got < least {
					s.t.Errorf("node %d read %d after %d", node, got, least)
				}
				least = got
			}
			return least
		}
		seen := 0
		s.runBeside(func(i int) { seen = readPipeline(i%3, seen) }, func() {
			for i := 1; i <= 20; i++ {
				s.send(0, wholeDB, fmt.Sprintf("MSET a %d b %[1]d", i))
				readPipeline(i%3, i)
				s.pauseClient(time.Duration(2*i) * time.Millisecond)
			}
		})
		if n.sharedReads < 10 {
			s.t.Errorf("only %d pipelines compared digests", n.sharedReads)
		}
	})
}

func TestStandaloneGetNoticesCollection(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.wait(time.Second)
		reader := s.owners[2]
		for _, m := range s.owners[:2] {
			s.net.AddLag(virtual.Link{From: m.id, To: reader.id}, 40*time.Millisecond)
		}
		for _, round := range []uint64{0, 1} {
			reads := []coordinator.ValueRead{{Name: "k"}}
			s.runClients(func() {
				reader.process.Coordinator().ReadValues(s.t.Context(), coordinator.Options{}, s.databases[wholeDB], reads)
			}, func() {
				s.pauseClient(time.Millisecond)
				if err := reader.process.Replica().Raise(s.t.Context(), s.partition, round); err != nil {
					s.t.Error(err)
				}
			})
			if reads[0].Done != (round == 0) {
				s.t.Errorf("the round went from 0 to %d during a read without a log record, which returned %+v", round, reads[0])
			}
		}
	})
}
