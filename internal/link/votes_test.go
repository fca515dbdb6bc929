package link

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/kv"
)

// slowMembers acknowledges everything. Member i does so after i seconds, but confirms immediately.
type slowMembers struct {
	*beatCluster

	began  time.Time
	wiped  []kv.NodeID // the first loses its disk after 1.5 seconds, and the second after 2.5
	frozen kv.NodeID   // does not confirm
}

func (s slowMembers) CallLinkMember(ctx context.Context, to kv.NodeID, req *MemberRequest) (MemberReply, error) {
	if req.op != opConfirm {
		time.Sleep(time.Duration(to) * time.Second)
	} else if to == s.frozen {
		<-ctx.Done()
	}
	reply := MemberReply{results: []Result{{Outcome: Held}}}
	for i, id := range s.wiped {
		if id == to && time.Since(s.began) > time.Duration(i)*time.Second+1500*time.Millisecond {
			reply.incarnation++
		}
	}
	return reply, ctx.Err()
}

func (c *beatCluster) isAcknowledged(op operation) bool {
	if op == opNumbers {
		return c.storeMark() == nil
	}
	p := c.nodes[0].planPoll(1, func(int) kv.Key { return kv.Key{Bucket: "b", Name: "k"} })
	c.nodes[0].runPoll(c.t.Context(), p, op, func(*MemberRequest, int) {})
	return decideOffer(&p.ballots[0]).Outcome == Held
}

func TestVotesAreConfirmed(t *testing.T) {
	for name, want := range map[string]struct {
		members slowMembers
		isHeld  bool
		seconds int
	}{
		"no fault":      {slowMembers{}, true, 2},
		"one wiped":     {slowMembers{wiped: []kv.NodeID{1}}, true, 3},
		"wiped in turn": {slowMembers{wiped: []kv.NodeID{1, 2}}, false, 3},
		"one frozen":    {slowMembers{frozen: 1}, true, 3},
	} {
		for _, op := range []operation{opNumbers, opCompare, opStore} {
			synctest.Test(t, func(t *testing.T) {
				c, members := newBeatCluster(t), want.members
				members.beatCluster, members.began = c, time.Now()
				cfg := c.nodes[0].cfg
				cfg.Self, cfg.Members, cfg.DefaultN = 4, members, 3
				if got, took := c.isAcknowledged(op), time.Since(members.began); got != want.isHeld || int(took.Seconds()) != want.seconds {
					t.Errorf("%s, operation %d: got %t after %v", name, op, got, took)
				}
				c.nodes[0].service.calls.close()
			})
		}
	}
}
