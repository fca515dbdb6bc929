package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

const (
	heartbeatInterval = time.Second
	// heartbeatLifetime is how long after a successful heartbeat a node sends and receives records.
	heartbeatLifetime = 10 * time.Second
)

func (l *sender) readNumbers() numbers { return l.service.numbers.readCached(l.link.ID) }

// serveNumbers checks the fence again after its write. Under a newer view, a new replica may already have made its last copy
// of this node's numbers.
func (l *sender) serveNumbers(ctx context.Context, req *MemberRequest) (MemberReply, error) {
	l.noteHeartbeat(req.heartbeat)
	loss := l.cfg.CheckLoss(l.bucket)
	reply := MemberReply{results: reportTurn(loss != nil || l.checkHeartbeat() != nil)}
	if loss != nil && !errors.Is(loss, ErrPaused) {
		reply.failure = loss.Error()
	}
	raised, err := l.service.numbers.raiseNumbers(ctx, l.link.ID, req.numbers)
	if view := l.cfg.View(); view.Digest() != req.Fence.Digest { // rule heartbeat-fence
		return MemberReply{}, &message.StaleViewError{View: view}
	}
	reply.numbers = raised
	return reply, err
}

func (l *sender) noteHeartbeat(h Heartbeat) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if h.mark.number != 0 {
		l.lastHeard = time.Now()
	}
	if h.Node != 0 {
		l.releaser.noteHeartbeat(h, time.Now())
	}
}

// shareNumbers sends numbers to all members, and returns the highest among the replies. It waits for a majority, and then
// until some member knows the issued number wanted. silent counts the members that have not replied.
// If a change of the view makes it fail, it starts over.
func (l *sender) shareNumbers(ctx context.Context, n numbers, h Heartbeat, wanted mark) (known numbers, silent int, err error) {
	for {
		view := l.cfg.View()
		known, silent, err = l.shareInView(ctx, view, n, h, wanted)
		if (err == nil && known.issued.covers(wanted)) || l.cfg.View().Digest() == view.Digest() {
			return known, silent, err
		}
	}
}

// listVoters returns the groups that must each store a number by majority. It omits removed nodes, which are not among members,
// and members without partitions, because rebalancing and catch-up copy nothing from or to them.
func listVoters(view ring.View, members []kv.NodeID) (groups [][]kv.NodeID) {
	for _, layout := range view.Active() { // rule heartbeat-layouts
		var group []kv.NodeID
		for _, id := range members {
			if m, ok := layout.Member(id); ok && m.Weight > 0 {
				group = append(group, id)
			}
		}
		if len(group) > 0 {
			groups = append(groups, group)
		}
	}
	return groups
}

func (l *sender) shareInView(
	ctx context.Context, view ring.View, n numbers, h Heartbeat, wanted mark,
) (known numbers, silent int, err error) {
	members, fence := l.cfg.ListMembers(), message.Fence{Digest: view.Digest()}
	results := make(chan memberResult, len(members))
	t := &numberTally{
		votes: ballot{groups: listVoters(view, members)}, known: l.readNumbers().raiseTo(n), wanted: wanted, silent: len(members),
	}
	for _, id := range members {
		req := &MemberRequest{Fence: fence, op: opNumbers, numbers: t.known, heartbeat: h}
		l.callMember(id, req, results) //nolint:contextcheck // see callPool
	}
	if voters := l.collectVotes(ctx, fence, results, len(members), t); !t.hasMajority(voters) {
		err = fmt.Errorf("%d of %d members cannot store a heartbeat (%w): see starling status",
			len(members)-len(t.selectIntact(voters)), len(members), cmp.Or(ctx.Err(), t.failure, errMemberDown))
	}
	return t.known, t.silent, err
}

// numberTally combines the members' heartbeat numbers.
type numberTally struct {
	votes   ballot // the holders are the members without an unrepaired loss
	known   numbers
	wanted  mark
	silent  int
	failure error
}

func (t *numberTally) addResults(got memberResult) {
	if t.failure = cmp.Or(got.err, t.failure); got.err != nil {
		return
	}
	t.known, t.silent, t.votes.replied = t.known.merge(got.numbers), t.silent-1, append(t.votes.replied, got.from)
	if got.failure == "" {
		t.votes.holders = append(t.votes.holders, got.from)
	}
}

func (t *numberTally) selectIntact(voters []kv.NodeID) []kv.NodeID {
	return keepVoters(slices.Clone(t.votes.holders), voters)
}

// hasMajority counts a member that may have lost its numbers only if no silent member can have higher ones.
func (t *numberTally) hasMajority(voters []kv.NodeID) bool {
	if t.silent > 0 { // rule heartbeat-in-sync
		voters = t.selectIntact(voters)
	}
	return len(voters) > 0 && t.votes.isMajority(voters)
}

func (t *numberTally) isSettledBy(voters []kv.NodeID) bool {
	return t.hasMajority(voters) && t.known.issued.covers(t.wanted)
}

func (t *numberTally) needsConfirmation() bool { return t.hasMajority(t.votes.replied) }

func (l *sender) receiveHeartbeat(ctx context.Context, h Heartbeat) (Reply, error) {
	n := l.readNumbers().raiseTo(numbers{heard: h.mark})
	known, _, err := l.shareNumbers(ctx, n, h, mark{})
	if err == nil && known.heard.number > n.heard.number { // the sender continues from this number, so a majority must have it
		known, _, err = l.shareNumbers(ctx, known, Heartbeat{}, mark{})
	}
	reply := Reply{heard: known.heard, Clock: l.cfg.Clock.Now(), IsRolledBack: findObstacle(l.checkHeartbeat()) == ObstacleRolledBack}
	if l.cfg.Addresses != nil {
		reply.Addresses = l.cfg.Addresses()
	}
	return reply, err
}

var errNoHeartbeat = &obstacleError{ObstacleStarting, "the node is waiting for the reply to a heartbeat"}

// checkHeartbeat returns nil if records may cross the link at this node.
func (l *sender) checkHeartbeat() error {
	isReady := l.cfg.IsReady()
	l.mu.Lock()
	defer l.mu.Unlock()
	if isReady && time.Since(l.lastBeat) < heartbeatLifetime {
		return nil
	}
	return cmp.Or(l.beatFailure, error(errNoHeartbeat))
}

func (l *sender) sendHeartbeats(ctx context.Context) {
	for failures := 0; ctx.Err() == nil; {
		began, pause := time.Now(), heartbeatInterval
		reply, err := l.sendHeartbeat(ctx)
		mustPause := false
		if err == nil {
			err = l.verifyHeartbeat(ctx, reply)
			mustPause = err != nil
		}
		if err != nil && l.confirmed == 0 { // the other nodes may be about to learn of the link
			failures++
			pause = deadline.Backoff{Initial: passInterval, Max: heartbeatInterval}.Delay(failures)
		}
		if err == nil && l.confirmed <= l.inherited { // only a later heartbeat tells this cluster from its clones
			pause = 0
		} else {
			l.recordHeartbeat(err, mustPause)
		}
		l.savePositions(ctx)
		l.service.staged.dropKey(kv.Key{})
		_ = deadline.Sleep(ctx, max(passInterval, pause-time.Since(began)))
	}
}

func (l *sender) recordHeartbeat(err error, mustPause bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case err == nil:
		if l.beatFailure != nil {
			l.positions.resetBackoff()
		}
		if time.Since(l.lastBeat) >= heartbeatLifetime {
			l.turns.noteConnected()
		}
		l.lastBeat = time.Now()
	case mustPause:
		l.lastBeat = time.Time{}
	}
	if time.Since(l.lastBeat) >= heartbeatLifetime {
		l.inherited = 0
	}
	if (err == nil) != (l.beatFailure == nil) || findObstacle(err) != findObstacle(l.beatFailure) {
		l.cfg.Log.Info("the state of a link has changed", zap.String("bucket", l.bucket), zap.String("peer", l.link.Peer),
			zap.Bool("connected", err == nil), zap.Error(err))
	}
	l.beatFailure = err
}

// heartbeatReply is the peer's reply, with what this node knew before and after the call.
type heartbeatReply struct {
	Reply

	issued         mark
	sent, received time.Time
}

// sendHeartbeat stores the next number in this cluster, and only then in the peer. The number advances only after it was
// verified, so a rolled-back cluster never catches up with the peer, however often it tries or restarts.
func (l *sender) sendHeartbeat(ctx context.Context) (got heartbeatReply, err error) {
	if l.next = l.next.merge(l.readNumbers().issued); l.next.number <= l.confirmed {
		// The time separates the copies of a virtual machine that was cloned with its memory.
		l.next = mark{l.confirmed + 1, []uint64{l.nonce ^ uint64(time.Now().UnixNano())}}
	}
	h := Heartbeat{mark: l.next, Node: l.cfg.Self}
	known, _, err := l.shareNumbers(ctx, numbers{issued: h.mark}, Heartbeat{}, mark{})
	if err != nil {
		return got, err
	}
	l.inherited = cmp.Or(l.inherited, known.issued.number)
	l.mu.Lock()
	if _, h.Lag = l.positions.measureLag(time.Now()); time.Since(l.lastBeat) >= heartbeatLifetime && l.beatFailure != nil {
		h.Node = 0 // the peer must not wait for the offers of this node
	}
	l.counts.Heartbeats++
	l.mu.Unlock()
	got.issued, got.sent = known.issued, l.cfg.Clock.Time()
	got.Reply, err = l.callPeer(ctx, MethodHeartbeat, &Request{Heartbeat: h})
	got.received = l.cfg.Clock.Time()
	return got, err
}

// RollbackCauses lists what leads to [ObstacleRolledBack]. Members that have missed the last heartbeats of a lost majority look
// exactly like rolled-back ones.
const RollbackCauses = "was rolled back or cloned, or has lost most of its members"

// RollbackRemedy is the advice for a cluster with [ObstacleRolledBack].
const RollbackRemedy = "if it is a copy, run starling link remove --local in it, and leave the peer as it is; " +
	"otherwise export its bucket, which may have unsent writes, remove the link in both clusters, and let it join again with an empty bucket"

func (l *sender) verifyHeartbeat(ctx context.Context, got heartbeatReply) error {
	if !got.issued.covers(got.heard) { // rule heartbeat
		if err := l.findIssuer(ctx, got.heard); err != nil {
			return err
		}
	}
	ahead, behind := got.sent.Sub(got.Clock.Time()), got.Clock.Time().Sub(got.received)
	storeErr := l.storeAddresses(got.Addresses) // the next heartbeat tries again, and savePositions reports a disk that fails
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ahead = min(ahead, kv.MaxAhead); storeErr == nil && len(got.Addresses) > 0 {
		l.oldAddresses = nil
	}
	switch off := max(ahead, behind); {
	case got.IsRolledBack:
		return &obstacleError{ObstaclePeerRolledBack, "the peer " + RollbackCauses + ": keep this cluster's data, " +
			"and run starling link status in the peer"}
	case off > kv.MaxAhead:
		return &obstacleError{ObstacleClock, fmt.Sprintf("the clusters' clocks differ by %v: synchronize them", off.Round(time.Second))}
	case time.Since(l.lastHeard) >= heartbeatLifetime: // a clone that the peer does not call must not overtake its original
		return &obstacleError{ObstacleStarting, "the peer's heartbeats do not arrive here: if this lasts, run starling link status in the peer"}
	}
	l.confirmed = max(l.confirmed, got.heard.number)
	return nil
}

// findIssuer returns nil if a member knows a number that the peer has heard. Another node has then sent it in the meantime.
// Otherwise this cluster has forgotten its own past, and may hold values whose tombstones both clusters have garbage-collected.
func (l *sender) findIssuer(ctx context.Context, heard mark) error {
	known, silent, err := l.shareNumbers(ctx, numbers{}, Heartbeat{}, heard)
	evidence := fmt.Sprintf("the peer has a heartbeat %d that this cluster, at %d, does not remember", heard.number, known.issued.number)
	switch {
	case err != nil || known.issued.covers(heard):
		return err
	case silent > 0:
		return fmt.Errorf("this cluster may have been rolled back or cloned (%s): start all of its members to find out", evidence)
	}
	return &obstacleError{ObstacleRolledBack, fmt.Sprintf("this cluster %s (%s): %s", RollbackCauses, evidence, RollbackRemedy)}
}
