package read

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A token with more than vclock.MaxAttempts attempts could not be opened. Retries can exceed that number, because each
// write id may have a dot from several replicas.
func TestUnsettledAttemptsFitIntoAToken(t *testing.T) {
	for _, c := range []struct{ replaced, live, want int }{
		{maxReplacedAttempts + 1, 1, maxReplacedAttempts + 1},
		{2, vclock.MaxAttempts - 1, vclock.MaxAttempts},
		{2, vclock.MaxAttempts + 1, vclock.MaxAttempts},
	} {
		res := Result{Replies: []Reply{{}}}
		for i := range c.replaced + c.live {
			value, seen := kv.ValueOf(nil), res.Merged.Clock
			value.WriteID = kv.WriteID{0: 1, 15: byte(i)}
			if i > c.replaced { // a sibling, which shares its id with a retry
				value.WriteID, seen = kv.WriteID{0: 2, 15: byte(i / 2)}, nil
			}
			res.Merged, _ = res.Merged.Put(value, seen, 1, func() vclock.Actor { return 1 }, time.Time{})
		}
		if got := len(res.ListUnsettledAttempts()); got != c.want {
			t.Errorf("%d replaced and %d live attempts: the token names %d, want %d", c.replaced, c.live, got, c.want)
		}
	}
}

// Otherwise each overwrite would add a notice of the previous notice, and these would crowd out the write IDs.
func TestNoticeIsNoUnsettledWrite(t *testing.T) {
	value := kv.ValueOf(nil)
	value.WriteID = kv.NewWriteID(time.Now(), func() uint64 { return 1 })
	res := Result{Replies: []Reply{{}}}
	res.Merged, _ = res.Merged.Put(value, nil, 1, func() vclock.Actor { return 1 }, time.Time{})
	res.Merged = res.Merged.WithNotice(value.WriteID)
	if got := res.ListUnsettledIDs(); len(got) != 1 || got[0] != value.WriteID {
		t.Errorf("the unsettled IDs are %v, want only %v", got, value.WriteID)
	}
}
