package write

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/internal/fanout"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

type stalledStore struct {
	message.Local

	stall time.Duration
}

func (s stalledStore) Stalled() time.Duration { return s.stall }

func TestQueueLimitOfOrderedWrite(t *testing.T) {
	const ms, full = time.Millisecond, fanout.MaxRescueDelay / 2
	pl := quorum.Plan{N: 3, Groups: [][]kv.NodeID{{1, 2, 3}}}
	for name, tt := range map[string]struct {
		w                       quorum.Count
		hedge                   message.Hedge
		stall, commitTime, want time.Duration
	}{
		"idle store":              {w: quorum.Quorum, want: full},
		"young stall":             {w: quorum.Quorum, stall: 150 * ms, commitTime: 160 * ms, want: full - 150*ms},
		"old stall":               {w: quorum.Quorum, stall: time.Second, commitTime: time.Second},
		"steadily slow disk":      {w: quorum.Quorum, commitTime: time.Second, want: full},
		"sync in the background":  {w: quorum.Quorum, stall: time.Second, want: full},
		"all replicas are needed": {w: quorum.All, stall: time.Second, commitTime: time.Second, want: full},
		"hedge=off":               {w: quorum.Quorum, hedge: message.HedgeOff, stall: time.Second, commitTime: time.Second, want: full},
	} {
		pool := fanout.NewPool(fanout.Config{
			Self: 1, Now: time.Now, Local: stalledStore{stall: tt.stall}, CommitTime: func() time.Duration { return tt.commitTime },
		})
		p := message.Put{Options: message.Options{N: 3, W: tt.w, Hedge: tt.hedge}, Condition: message.Condition{IfAbsent: true}}
		if got := NewWriter(pool, nil).chooseQueueLimit(t.Context(), &p, pl); got != tt.want {
			t.Errorf("%s: the write may wait for %v, want %v", name, got, tt.want)
		}
		pool.Close()
	}
}
