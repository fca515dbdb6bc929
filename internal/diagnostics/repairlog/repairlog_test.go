package repairlog

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestFrequentEntriesDoNotDisplaceRareOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(1, kv.NodeID.String)
		l.Add(Entry{Kind: AntiEntropy, Received: 7}, 0, 2)
		for i := range 3 * MaxEntries {
			time.Sleep(time.Millisecond)
			l.Add(Entry{Kind: AntiEntropy, Hashes: 16}, 0, kv.NodeID(2+i%2))
			l.Add(Entry{Kind: ReadRepair, Sent: 1}, 0, 2, 3)
		}
		repairs, idle := l.Entries()
		repairs = SelectNewest(repairs, 1000, func(Entry) bool { return true })
		if len(repairs) != MaxEntries+1 || !repairs[0].At.Equal(time.Now()) || repairs[MaxEntries].Received != 7 {
			t.Errorf("got %d repairs: %+v", len(repairs), repairs)
		}
		if len(idle) != 2 || idle[1].Hashes != 16 || !idle[1].At.Equal(time.Now()) {
			t.Errorf("got the idle exchanges %+v, want the latest with each peer", idle)
		}
	})
}

func TestConsecutiveBatchesShareAnEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(1, kv.NodeID.String)
		for range 100 {
			time.Sleep(time.Second)
			l.Add(Entry{Kind: Hints, Sent: 64}, time.Second, 2)
			l.Add(Entry{Kind: Hints, Sent: 1}, time.Second, 3)
		}
		l.Add(Entry{Kind: Hints, Reason: Fallback, Sent: 2}, 0, 2)
		time.Sleep(2 * maxBatchGap)
		l.Add(Entry{Kind: Hints, Sent: 3}, 0, 2)
		got, _ := l.Entries()
		if len(got) != 4 || got[0].Sent != 6400 || got[0].Microseconds != 100e6 || got[1].Sent != 100 {
			t.Errorf("got %+v", got)
		}
	})
}
