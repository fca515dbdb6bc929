package watch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// A cache needs only the names of changed keys, and can discard everything when in doubt. This file therefore passes on the
// members' reports as they arrive, without the quorum reads, cursors and scans of a feed.
//
// Repeated reports must not be dropped. Replica A reports a write, a client reads the old value from B and C and caches it,
// and then B stores the write. Only B's report invalidates that value. If B fails instead of reporting, everything is invalid.

const (
	// A member that has not replied after keyPollWait and keyPollGrace counts as failed. Their sum bounds how long a cache
	// stays outdated if this node is cut off.
	keyPollWait  = time.Second
	keyPollGrace = time.Second
	keyPollPause = 2 * time.Millisecond // lets the changes of a busy bucket share a reply
)

// KeyObserver receives the results of [Hub.FollowKeys]. Its methods are called concurrently, and must not block.
type KeyObserver interface {
	// NoteStarted is called once. Every later change leads to a call of NoteChanged or NoteMissed.
	NoteStarted()
	// NoteChanged receives distinct names of keys that a replica has changed.
	NoteChanged(names []string)
	// NoteMissed means that any key may have changed. It is repeated every second while a partition lacks a majority.
	NoteMissed()
	// StopIfUnused is called every second, and ends the watch by returning true.
	StopIfUnused() bool
}

// keyWatch is the state of one call of [Hub.FollowKeys].
type keyWatch struct {
	hub      *Hub
	bucket   string
	observer KeyObserver
	cancels  map[kv.NodeID]context.CancelFunc // stops the polling of each member
	replying sync.Map                         // the IDs of the members whose last poll succeeded
	polling  sync.WaitGroup
}

// FollowKeys reports the keys of a bucket that change or expire, until ctx ends or the observer stops.
func (w *Hub) FollowKeys(ctx context.Context, bucket string, observer KeyObserver) {
	k := &keyWatch{hub: w, bucket: bucket, observer: observer, cancels: make(map[kv.NodeID]context.CancelFunc)}
	ctx, cancel := context.WithCancel(ctx)
	defer k.polling.Wait()
	defer cancel()
	k.updateMembers(ctx)
	observer.NoteStarted()
	for deadline.Sleep(ctx, memberCheckInterval) == nil && !observer.StopIfUnused() {
		if k.updateMembers(ctx); k.lacksMajority() {
			observer.NoteMissed()
		}
	}
}

// updateMembers stops polling former members, and waits for the first poll of each new one.
func (k *keyWatch) updateMembers(ctx context.Context) {
	members := k.hub.nodes.Members()
	for id, cancel := range k.cancels {
		if !slices.Contains(members, id) {
			cancel()
			delete(k.cancels, id)
		}
	}
	var first sync.WaitGroup
	for _, id := range members {
		if k.cancels[id] == nil {
			ctx, cancel := context.WithCancel(ctx)
			k.cancels[id] = cancel
			first.Add(1)
			k.polling.Go(func() { k.followMember(ctx, id, first.Done) })
		}
	}
	first.Wait()
}

func (k *keyWatch) lacksMajority() bool {
	isSilent := func(id kv.NodeID) bool {
		_, replies := k.replying.Load(id)
		return !replies
	}
	return slices.ContainsFunc(k.hub.nodes.Members(), isSilent) && len(k.hub.listSilentPartitions(k.bucket, isSilent)) > 0
}

func (k *keyWatch) followMember(ctx context.Context, id kv.NodeID, noteTried func()) {
	since := k.pollMember(ctx, id, 0)
	noteTried()
	for ctx.Err() == nil {
		pause := keyPollPause
		if since == 0 {
			pause = maxBackoff / 2
		}
		_ = deadline.Sleep(ctx, pause) // the poll then fails too, which notifies the observer
		since = k.pollMember(ctx, id, since)
	}
}

// pollMember reports a member's changes after a sequence number. It returns the next such number, or 0 after a failure.
func (k *keyWatch) pollMember(ctx context.Context, id kv.NodeID, since kv.Moment) kv.Moment {
	k.hub.yieldToSim("keys", uint64(id))
	req := ChangesRequest{Bucket: k.bucket, Since: since}
	if since != 0 {
		req.Wait = keyPollWait
	}
	ctx, cancel := context.WithTimeout(ctx, req.Wait+k.hub.addDistance(keyPollGrace))
	defer cancel()
	reply, err := k.hub.nodes.Changes(ctx, id, req)
	if err != nil {
		if _, wasReplying := k.replying.LoadAndDelete(id); wasReplying {
			k.observer.NoteMissed()
		}
		return 0
	}
	k.replying.Store(id, true)
	if since == 0 || !reply.Complete || !reply.Until.SharesStart(since) {
		k.observer.NoteMissed()
	} else if len(reply.Changes) > 0 {
		k.observer.NoteChanged(listNames(reply.Changes))
	}
	return reply.Until
}

func listNames(changes []kv.News) (names []string) {
	for _, n := range changes {
		if isWatched(n.Key, "") {
			names = append(names, n.Key.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
