package replica

import (
	"context"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
)

// sessionSyncTimeout limits how long a session's quorum read waits for this node's disk.
const sessionSyncTimeout = 5 * time.Second

// readKey is like [Replica.readRecords], but adds a proof to the reply if the request belongs to a session.
func (r *Replica) readKey(v ring.View, own kv.Slot, req message.FetchRequest, noWait bool) (reply message.FetchReply, err error) {
	if req.Session == message.NoSession {
		reply, err = r.readRecords(v, own, req, noWait)
	} else {
		reply, err = r.readForSession(v, own, req, noWait)
	}
	reply.Record.Mine = kv.Mine{}
	return reply, err
}

func (r *Replica) readForSession(v ring.View, own kv.Slot, req message.FetchRequest, noWait bool) (message.FetchReply, error) {
	n := r.stableN(req.Key.Bucket)
	// The sender has not learned of the homes. It could return an uncommitted write, or miss one that is still pending.
	if n == 0 && r.homeBuckets != nil && r.homeBuckets.HasHomes(req.Key.Bucket) {
		return message.FetchReply{}, &message.StaleHomeError{Epoch: r.HomeEpoch(own.Partition)}
	}
	var replicas []kv.NodeID
	if n > 0 && v.Owns(r.self, ring.Partition(own.Partition), n) {
		replicas = v.Owners(ring.Partition(own.Partition), n)
	}
	if req.Session == message.SessionReplica {
		r.sessions.NoteRead(n)
	}
	proof := &message.SessionProof{N: uint8(n), CaughtUp: r.sessions.FindCaughtUpTime(own.Partition, replicas)}
	req.KnownDigest = 0 // the proof needs the record's sequence number
	reply, err := r.readRecords(v, own, req, noWait)
	if err != nil {
		return reply, err
	}
	if reply.Record.Absent() || int(reply.Record.NMax) >= n { // peers do not merge a record that was written with a smaller n
		proof.Settled = r.sessions.FindSettledTime(own.Partition, replicas, reply.Record.Mine.At)
	}
	if proof.Settled == 0 && req.Session == message.SessionQuorum && !reply.Record.Absent() {
		if err := r.syncForSession(noWait); err != nil {
			return message.FetchReply{}, err
		}
	}
	reply.Proof = proof
	proof.Clock, err = r.sessions.ReadClock()
	return reply, err
}

// syncForSession makes a record durable before a quorum read counts this node as one of its holders. A repaired record
// is readable before its sync, and a power cut would take it back unnoticed.
func (r *Replica) syncForSession(noWait bool) error {
	switch {
	case !r.sync || !r.store.HasUnsynced():
		return nil
	case noWait:
		return storage.ErrWouldBlock
	}
	ctx, cancel := context.WithTimeout(context.Background(), sessionSyncTimeout)
	defer cancel()
	return r.Sync(ctx)
}

// acknowledgeInSession returns a callback for the end of a write, which raises the session's token before it calls done.
func (r *Replica) acknowledgeInSession(s *message.Session, done func(error)) func(error) {
	return func(err error) {
		if err == nil {
			var now kv.HLC
			now, err = r.sessions.ReadClock()
			s.Raise(now)
		}
		done(err)
	}
}
