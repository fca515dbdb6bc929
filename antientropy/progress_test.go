package antientropy

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestTransferMeter(t *testing.T) {
	now := time.Unix(1, 0)
	m, pending := newTransferMeter(now), map[uint16][]kv.NodeID{1: nil, 2: nil}
	m.setLacking(1, 1_000_000)
	copyForAMinute := func(rate uint64) Transfer {
		for range 60 {
			now = now.Add(time.Second)
			m.addCopied(now, 1, rate, 10*rate)
		}
		return m.measure(now, pending)
	}
	if got, want := copyForAMinute(1000), (Transfer{60_000, 1_940_000, 1000, 10_000}); got != want {
		t.Errorf("within the first of two partitions: got %+v, want %+v", got, want)
	}
	m.setLacking(2, 0)
	if got, want := copyForAMinute(100), (Transfer{66_000, 934_000, 100, 1000}); got != want {
		t.Errorf("after slowing down: got %+v, want %+v", got, want)
	}
	m.measure(now.Add(rateWindow), pending)
	if got := m.measure(now.Add(2*rateWindow), pending); got.RecordRate != 0 {
		t.Errorf("after stalling: %+v", got)
	}
}
