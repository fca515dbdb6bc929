package link

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// confirmPatience is how long a confirmation waits for a nearby member if another could take its place.
const confirmPatience = 100 * time.Millisecond

// A tally counts the replies to one request.
type tally interface {
	addResults(got memberResult)
	// isSettledBy reports whether the replies of these members are enough.
	isSettledBy(voters []kv.NodeID) bool
	// needsConfirmation reports whether the outcome promises that a majority stores something.
	needsConfirmation() bool
}

// collectVotes passes up to count results to t, and returns the members whose replies are valid. A majority of replies does not
// prove that a majority has the data:
//
//  1. A stores a tombstone, and replies.
//  2. A loses its disk, and catches up from B and C.
//  3. B stores the tombstone, and replies.
//
// So the members are then asked whether they have restarted or lost data since. Those that have not all held the data when that
// round began, and any later catch-up finds it.
func (l *sender) collectVotes(ctx context.Context, fence message.Fence, results <-chan memberResult, count int, t tally) []kv.NodeID {
	var voters []kv.NodeID
	round := confirmation{sender: l, fence: fence, tally: t, late: results, incarnations: make(map[kv.NodeID]uint64)}
	for left := count - 1; left >= 0; left-- {
		select {
		case got := <-results:
			if t.addResults(got); got.err == nil {
				voters, round.incarnations[got.from] = append(voters, got.from), got.incarnation
			}
		case <-ctx.Done():
			return nil
		}
		if left > 0 && !t.isSettledBy(voters) {
			continue
		}
		if !t.needsConfirmation() {
			return voters
		}
		if confirmed := round.askVoters(ctx, voters); left == 0 || t.isSettledBy(confirmed) { // rule confirm
			return confirmed
		}
	}
	return nil
}

// confirmation checks the replies to one request.
type confirmation struct {
	*sender

	fence        message.Fence
	tally        tally
	late         <-chan memberResult  // the results that the tally has not seen yet
	incarnations map[kv.NodeID]uint64 // from the replies
}

// askVoters returns the voters whose incarnation is unchanged. The results of two calls must not be combined, because they
// describe different moments.
func (c *confirmation) askVoters(ctx context.Context, voters []kv.NodeID) (confirmed []kv.NodeID) {
	results, distance := make(chan memberResult, len(voters)), time.Duration(0)
	for _, id := range voters {
		c.callMember(id, &MemberRequest{Fence: c.fence, op: opConfirm}, results) //nolint:contextcheck // see callPool
		distance = max(distance, c.cfg.Members.RoundTrip(id))
	}
	slow := time.NewTicker(deadline.AddDistance(confirmPatience, distance))
	defer slow.Stop()
	for left := len(voters); left > 0 && !c.tally.isSettledBy(confirmed); {
		select {
		case got := <-results:
			if left--; got.err == nil && got.incarnation == c.incarnations[got.from] {
				confirmed = append(confirmed, got.from)
			}
		case <-slow.C:
			if len(c.late) > 0 {
				return confirmed
			}
		case <-ctx.Done():
			return confirmed
		}
	}
	return confirmed
}
