package coordinator

import (
	"context"
	"math"

	"github.com/starling-kv/starling/kv"
)

// NeverReaped is the reap number of tokens whose floor must be met as it is: it
// may stand for what only a stand-in holds, of which owners that all lack it
// prove nothing.
const NeverReaped = math.MaxUint64

// TokenReap is the reap number of a token given out under one.
func TokenReap(sloppy bool, number uint64) uint64 {
	if sloppy {
		return NeverReaped
	}
	return number
}

// confirmReaped reports whether what an answer lacks of the request's floor was
// reaped since the token was given out: a later round is known, and of all nodes
// that could ever have owned the key none lacks it for another reason, as all
// have answered, in good standing, and know of that round. It returns what they
// hold.
func (c *Reader) confirmReaped(ctx context.Context, g Get, found ReadResult) (ReadResult, bool) {
	if g.Sloppy || found.maxReap <= g.FloorReap {
		return ReadResult{}, false
	}
	p, err := NewPlan(found.Plan.View, g.Key, kv.MaxN)
	if err != nil {
		return ReadResult{}, false
	}
	wide, err := c.Collect(ctx, p, ReadRequest{Key: g.Key, Need: All, Hedge: HedgeAll, Reap: found.maxReap})
	return wide, err == nil && wide.Tally.Progress() == Reached && wide.maxReap > g.FloorReap
}
