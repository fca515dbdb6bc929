package sim

import (
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/kv"
)

// The scenes in this file send atomic batches from a client whose clock is fast.

func newEarlyID(n int, lead time.Duration) kv.WriteID {
	return kv.NewWriteID(time.Now().Add(lead), func() uint64 { return uint64(n) << 32 })
}

// putUnnumbered sends one attempt as a browser does, which cannot promise that it is the first.
func (s stepScene) putUnnumbered(id kv.WriteID, name string, value int) error {
	put := s.newBatchRequest(atomicbatch.Put, name)
	put.Value = []byte(strconv.Itoa(value))
	sender := atomicbatch.Sender{Coordinator: s.owners[1].process.Coordinator()}
	_, err := sender.Send(s.t.Context(), atomicbatch.Batch{Requests: []atomicbatch.Request{put}, WriteID: id})
	return err
}

func TestFastClockLeavesRoomInKeyGroup(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.expectReply(wholeDB, "SET ann 0", "OK")
		var applied atomic.Int64
		ids, clients := make([]kv.WriteID, 200), make([]func(), 20)
		for c := range clients {
			clients[c] = func() {
				for i := c; i < len(ids); i += len(clients) {
					ids[i] = newEarlyID(1+i, 45*time.Second)
					e, failed := errors.AsType[*kv.Error](s.putUnnumbered(ids[i], "ann", i))
					if !failed {
						applied.Add(1)
					} else if e.Code != kv.CodeWriteIDExpired || e.Outcome != kv.NotApplied {
						t.Errorf("batch %d: %+v", i, e)
					}
				}
			}
		}
		if s.runClients(clients...); applied.Load() != kv.MaxAnswers/2 {
			t.Errorf("%d batches from the future were applied", applied.Load())
		}
		s.runClients(func() {
			id := newEarlyID(1000, 0)
			err := s.putUnnumbered(id, "bob", 1)
			s.send(0, wholeDB, "MSET ann later bob later")
			if err = errors.Join(err, s.putUnnumbered(id, "bob", 1), s.putUnnumbered(ids[0], "ann", 0)); err != nil {
				t.Errorf("another user's batch, or a retry: %v", err)
			}
		})
		s.expectReply(wholeDB, "MGET ann bob", "later later") //nolint:dupword // one value for each key
	})
}

func TestSlightlyFastClockOnlyWaits(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.expectReply(wholeDB, "SET ann 0", "OK")
		clients := make([]func(), 20)
		for c := range clients {
			clients[c] = func() {
				for i := range 10 {
					if err := s.putUnnumbered(newEarlyID(1+10*c+i, 1900*time.Millisecond), "ann", i); err != nil {
						t.Error(err)
					}
				}
			}
		}
		s.runClients(clients...)
	})
}

// Every replica would refuse an ID outside the window, so the request must not make them take over in turn.
func TestIDOutsideWindowKeepsHome(t *testing.T) {
	playStepScene(t, 1, func(s stepScene) {
		s.expectReply(wholeDB, "SET ann 0", "OK")
		partition := uint16(s.view.Partition(s.newBatchRequest(atomicbatch.Put, "ann").Key.Hash()))
		listEpochs := func() (epochs [3]uint64) {
			for i := range epochs {
				epochs[i] = s.owners[i].process.Coordinator().ActiveEpoch(partition)
			}
			return epochs
		}
		before := listEpochs()
		for _, lead := range []time.Duration{-time.Hour, -121 * time.Second, 125 * time.Second} {
			s.runClients(func() {
				err := s.putUnnumbered(newEarlyID(1, lead), "ann", 1)
				if e, ok := errors.AsType[*kv.Error](err); !ok || e.Code != kv.CodeWriteIDExpired {
					t.Errorf("an ID that is off by %v: %v", lead, err)
				}
			})
		}
		if after := listEpochs(); after != before || before == [3]uint64{} {
			t.Errorf("the epochs were %v, and are %v", before, after)
		}
	})
}
