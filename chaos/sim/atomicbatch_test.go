package sim

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

func (s stepScene) newBatchRequest(verb atomicbatch.Verb, name string) atomicbatch.Request {
	return atomicbatch.Request{Verb: verb, Key: kv.Key{Bucket: s.databases[wholeDB], Name: name}}
}

// sendBatch retries a batch at two nodes in turn, until it has succeeded or is refused.
func (s stepScene) sendBatch(id kv.WriteID, isFirst bool, requests ...atomicbatch.Request) (got []coordinator.GetResult, refusal kv.Code) {
	var err error
	for attempt := range 50 {
		sender := atomicbatch.Sender{Coordinator: s.owners[1+attempt%2].process.Coordinator()}
		batch := atomicbatch.Batch{Requests: requests, WriteID: id, FirstAttempt: isFirst && attempt == 0}
		if got, err = sender.Send(s.t.Context(), batch); err == nil {
			return got, ""
		}
		if e, _ := errors.AsType[*kv.Error](err); e.Code == kv.CodePrecondition || e.Code == kv.CodeWriteIDReused {
			return nil, e.Code
		}
		s.pauseClient(100 * time.Millisecond)
	}
	s.t.Errorf("the batch keeps failing: %v", err)
	return nil, kv.CodeTimeout
}

func newBatchID(n int) kv.WriteID {
	return kv.NewWriteID(time.Now(), func() uint64 { return uint64(n) << 32 })
}

// incrementPair reads the keys a and b, which must be equal, and reports whether it has incremented both.
func (s stepScene) incrementPair(id kv.WriteID) bool {
	requests := []atomicbatch.Request{s.newBatchRequest(atomicbatch.Get, "a"), s.newBatchRequest(atomicbatch.Get, "b")}
	got, _ := s.sendBatch(kv.WriteID{}, true, requests...)
	for i := range got {
		n, _ := strconv.Atoi(string(got[i].Values[0].Data))
		requests[i].Verb, requests[i].Value, requests[i].Condition.IfMatch = atomicbatch.Put, fmt.Append(nil, n+1), []uint64{got[i].ETag}
	}
	if !slices.Equal(requests[0].Value, requests[1].Value) {
		s.t.Errorf("a snapshot shows half of a batch: %s and %s", requests[0].Value, requests[1].Value)
	}
	_, refusal := s.sendBatch(id, true, requests...)
	if _, again := s.sendBatch(id, false, requests...); again != refusal {
		s.t.Errorf("a batch ended with %q, and its retry with %q", refusal, again)
	}
	return refusal == ""
}

// Four clients increment two keys by compare-and-swap while the home fails and returns.
func TestAtomicBatchesLoseNoUpdate(t *testing.T) {
	trials.SkipUnlessSlow(t)
	for _, fault := range []plan.FaultKind{plan.PowerCut, plan.Pause, plan.Isolate} {
		playStepScene(t, 2, func(s stepScene) {
			s.expectReply(wholeDB, "MSET a 0 b 0", "OK")
			var applied, finished atomic.Int64
			for client := range 4 {
				s.requests.Go(func() {
					defer finished.Add(1)
					for i := range 12 {
						if s.incrementPair(newBatchID(1 + 100*client + i)) {
							applied.Add(1)
						}
						s.pauseClient(time.Duration(i/8) * time.Second)
					}
				})
			}
			s.runClients(func() { s.transact(1, wholeDB, "INCR a", "INCR b") })
			s.wait(40 * time.Millisecond)
			s.startFault(fault, s.owners[0], nil, 2*time.Second)
			for finished.Load() < 4 {
				s.wait(time.Second)
			}
			if s.expectReply(wholeDB, "MGET a b", fmt.Sprintf("%d %[1]d", applied.Load()+1)); applied.Load() < 8 {
				s.t.Errorf("only %d batches were applied", applied.Load())
			}
		})
	}
}

func TestRefusedAtomicBatchStaysRefused(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		id, check, put := newBatchID(1), s.newBatchRequest(atomicbatch.Check, "a"), s.newBatchRequest(atomicbatch.Put, "b")
		check.Condition.IfMatchAny = true
		s.runClients(func() {
			_, first := s.sendBatch(id, true, put, check)
			s.send(0, wholeDB, "SET a 1")
			_, retry := s.sendBatch(id, false, put, check)
			if _, other := s.sendBatch(id, false, put); first != kv.CodePrecondition || retry != first || other != kv.CodeWriteIDReused {
				s.t.Errorf("the batch got %q, its retry %q, and another batch with its ID %q", first, retry, other)
			}
		})
		s.expectReply(wholeDB, "EXISTS b", "0")
	})
}

// One replica has missed writes and deletes, and another is down.
func TestListingOfRangeWithNodeDown(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.expectReply(wholeDB, "MSET"+numberWords("k%03d v", 150), "OK")
		rejoin := s.startFault(plan.Isolate, s.owners[1], nil, time.Hour)
		s.expectReply(wholeDB, "DEL"+numberWords("k%03d", 70), "70")
		s.expectReply(wholeDB, "MSET j v k v k\x00 v k\x00\x00 v k\xff v l v", "OK")
		names := slices.Concat([]string{"j", "k", "k\x00", "k\x00\x00"}, strings.Fields(numberWords("k%03d", 150))[70:], []string{"k\xff", "l"})
		s.startFault(plan.Kill, s.owners[2], nil, time.Hour)
		rejoin()
		for _, l := range []coordinator.List{
			{Limit: 7},
			{Prefix: "k"},
			{Start: "k\x00", End: "k072", Limit: 1},
			{End: "k\x00"},
			{Start: "l"},
			{Prefix: "k1", End: "k0"},
			{Prefix: "k1", Start: "j", End: "z", Limit: 25},
		} {
			want := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
				return !strings.HasPrefix(name, l.Prefix) || name < l.Start || (l.End != "" && name >= l.End)
			})
			for _, l.Reverse = range []bool{false, true} {
				if got := s.listNames(l); !slices.Equal(got, want) {
					s.t.Errorf("%+v: got %q, want %q", l, got, want)
				}
				slices.Reverse(want)
			}
		}
	})
}

func (s stepScene) listNames(l coordinator.List) (names []string) {
	l.Bucket = s.databases[wholeDB]
	s.runClients(func() {
		for more := true; more; more = l.After != "" {
			page, err := s.owners[1].process.Coordinator().List(s.t.Context(), l)
			if err != nil {
				s.t.Error(err)
			}
			for _, key := range page.Keys {
				names = append(names, key.Name)
			}
			l.After = page.Next
		}
	})
	return names
}
