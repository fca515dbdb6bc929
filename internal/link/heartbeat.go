package link

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
)

const (
	heartbeatInterval = time.Second
	// heartbeatLifetime is how long after a successful heartbeat a node sends and receives records.
	heartbeatLifetime = 10 * time.Second
)

// numbers holds the heartbeat numbers of a link, which every member stores. Both only rise.
type numbers struct {
	issued uint64 // the highest number that this cluster may have sent
	heard  uint64 // the highest number that it has received
}

func (n numbers) merge(o numbers) numbers {
	return numbers{max(n.issued, o.issued), max(n.heard, o.heard)}
}

func (n numbers) appendTo(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, n.issued), n.heard)
}

func readNumbers(rd *wire.Reader) numbers { return numbers{issued: rd.Uvarint(), heard: rd.Uvarint()} }

// decodeNumbers returns zeros for a missing entry. The other members then supply the numbers.
func decodeNumbers(stored []byte) numbers {
	rd := wire.NewReader(stored)
	rd.Version(entryVersion)
	return readNumbers(rd)
}

// raiseNumbers durably raises this node's numbers, and returns them.
func (l *sender) raiseNumbers(ctx context.Context, to numbers) (numbers, error) {
	if stored := l.noteStored(numbers{}); stored.merge(to) == stored {
		return stored, nil
	}
	err := l.cfg.Store.UpdateMeta(ctx, l.nameEntry(entryNumbers), func(old []byte) ([]byte, error) {
		return decodeNumbers(old).merge(to).appendTo([]byte{entryVersion}), nil
	})
	if err != nil {
		return numbers{}, err
	}
	return l.noteStored(to), nil
}

func (l *sender) noteStored(n numbers) numbers {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.numbers = l.numbers.merge(n)
	return l.numbers
}

func (l *sender) noteHeartbeat(h Heartbeat) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if h.Node != 0 {
		l.releaser.noteHeartbeat(h, time.Now())
	}
}

// shareNumbers sends numbers to all members, and returns the highest among the replies. It waits for a majority, and then
// until some member knows the issued number wanted. silent counts the members that have not replied.
func (l *sender) shareNumbers(ctx context.Context, n numbers, h Heartbeat, wanted uint64) (known numbers, silent int, err error) {
	members := l.cfg.ListMembers()
	results := make(chan memberResult, len(members))
	known, silent = l.noteStored(numbers{}).merge(n), len(members)
	for _, id := range members {
		l.callMember(id, &MemberRequest{op: opNumbers, numbers: known, heartbeat: h}, results) //nolint:contextcheck // see callPool
	}
	lacksMajority := func() bool { return 2*silent >= len(members) }
	for left := len(members); left > 0 && (lacksMajority() || known.issued < wanted); left-- {
		select {
		case got := <-results:
			if err = cmp.Or(got.err, err); got.err == nil {
				known, silent = known.merge(got.numbers), silent-1
			}
		case <-ctx.Done():
			return known, silent, ctx.Err()
		}
	}
	if lacksMajority() {
		return known, silent, fmt.Errorf("%d of %d members cannot store a heartbeat (%w): see starling status", silent, len(members), err)
	}
	return known, silent, nil
}

func (l *sender) receiveHeartbeat(ctx context.Context, h Heartbeat) (Reply, error) {
	known, _, err := l.shareNumbers(ctx, numbers{heard: h.Number}, h, 0)
	reply := Reply{Heard: known.heard, Clock: l.cfg.Clock.Now(), IsRolledBack: findObstacle(l.checkHeartbeat()) == ObstacleRolledBack}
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
		l.recordHeartbeat(err, mustPause)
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
		l.lastBeat = time.Now()
	case mustPause:
		l.lastBeat = time.Time{}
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

	issued         uint64
	sent, received time.Time
}

// sendHeartbeat stores the next number in this cluster, and only then in the peer. The number advances only after it was
// verified, so a rolled-back cluster never catches up with the peer, however often it tries or restarts.
func (l *sender) sendHeartbeat(ctx context.Context) (got heartbeatReply, err error) {
	h := Heartbeat{Number: l.confirmed + 1, Node: l.cfg.Self}
	known, _, err := l.shareNumbers(ctx, numbers{issued: h.Number}, Heartbeat{}, 0)
	if err == nil && l.confirmed == 0 { // a new node must not wait for a heartbeat of the others, which may leave before their next one
		_, err = l.raiseNumbers(ctx, known)
	}
	if err != nil {
		return got, err
	}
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

const rejoinRemedy = "run starling link remove in both clusters, and let the rolled-back cluster join again with an empty bucket"

func (l *sender) verifyHeartbeat(ctx context.Context, got heartbeatReply) error {
	if got.Heard > got.issued { // rule heartbeat
		if err := l.findIssuer(ctx, got.Heard); err != nil {
			return err
		}
	}
	l.confirmed = max(l.confirmed, got.Heard)
	ahead, behind := got.sent.Sub(got.Clock.Time()), got.Clock.Time().Sub(got.received)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ahead = min(ahead, kv.MaxAhead); len(got.Addresses) > 0 && !slices.Equal(l.learned, got.Addresses) {
		l.learned, l.savedAt = got.Addresses, time.Time{}
	}
	switch off := max(ahead, behind); {
	case got.IsRolledBack:
		return &obstacleError{ObstaclePeerRolledBack, "the peer was rolled back or cloned: " + rejoinRemedy}
	case off > kv.MaxAhead:
		return &obstacleError{ObstacleClock, fmt.Sprintf("the clusters' clocks differ by %v: synchronize them", off.Round(time.Second))}
	}
	return nil
}

// findIssuer returns nil if a member knows a number that the peer has heard. Another node has then sent it in the meantime.
// Otherwise this cluster has forgotten its own past, and may hold values whose tombstones both clusters have garbage-collected.
func (l *sender) findIssuer(ctx context.Context, heard uint64) error {
	known, silent, err := l.shareNumbers(ctx, numbers{}, Heartbeat{}, heard)
	evidence := fmt.Sprintf("the peer has its heartbeat %d, but it remembers only %d", heard, known.issued)
	switch {
	case err != nil || known.issued >= heard:
		return err
	case silent > 0:
		return fmt.Errorf("this cluster may have been rolled back (%s): start all of its members to find out", evidence)
	}
	return &obstacleError{ObstacleRolledBack, fmt.Sprintf("this cluster was rolled back or cloned (%s): %s", evidence, rejoinRemedy)}
}
