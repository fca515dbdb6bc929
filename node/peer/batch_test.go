package peer

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

func TestColdKeysAreFetchedConcurrently(t *testing.T) {
	withPair(t, func(p *pair) {
		reqs := slices.Repeat(message.FetchRequests{{FetchRequest: message.FetchRequest{Key: key}}}, 16)
		for to, replica := range map[kv.NodeID]*stub{1: p.local, 2: p.remote} {
			replica.slow, replica.wait = true, make(chan bool)
			replies := make(chan message.FetchReplies, 1)
			p.client.FetchAll(p.ctx, to, reqs, func(all message.FetchReplies, _ error) { replies <- all })
			if synctest.Wait(); len(replica.recordedCalls()) != len(reqs) {
				t.Errorf("node %v reads %d of %d keys concurrently", to, len(replica.recordedCalls()), len(reqs))
			}
			close(replica.wait)
			if all := <-replies; len(all) != len(reqs) || slices.ContainsFunc(all, func(r message.FetchReply) bool { return !r.InSync }) {
				t.Errorf("node %v replied %+v", to, all)
			}
		}
	})
}

// slowCommitter takes as many milliseconds for a write as its reap number says, and refuses the epoch 1.
type slowCommitter struct{ stub }

func (*slowCommitter) Store(req message.StoreRequest, done func(error)) {
	var err error
	if req.Epoch == 1 {
		err = &message.StaleHomeError{Epoch: 2}
	}
	time.AfterFunc(time.Duration(req.Reap)*time.Millisecond, func() { done(err) })
}

func TestBatchedStoresKeepTheirOutcomes(t *testing.T) {
	withPair(t, func(p *pair) {
		p.server.Replica = new(slowCommitter)
		begun := time.Now()
		var open sync.WaitGroup
		for i, tt := range []struct {
			req           message.StoreRequest
			timeout, took int64 // in milliseconds
		}{
			{message.StoreRequest{Epoch: 2, Reap: 1}, 5, 30}, // its deadline must not end the others
			{message.StoreRequest{Epoch: 1, Reap: 2}, 500, 30},
			{message.StoreRequest{Reap: 30}, 500, 30},
			{message.StoreRequest{Reap: 3, Durability: message.DurabilityAsync}, 500, 3},
			{message.StoreRequest{Reap: 90, Record: make([]byte, maxBatchedStoreBytes+1)}, 500, 90},
		} {
			ctx, cancel := context.WithTimeout(p.ctx, time.Duration(tt.timeout)*time.Millisecond)
			tt.req.Key, tt.req.InCommit = key, true
			open.Add(1)
			p.client.Store(ctx, 2, tt.req, func(err error) {
				defer open.Done()
				defer cancel()
				_, isStale := errors.AsType[*message.StaleHomeError](err)
				if took := time.Since(begun); isStale != (tt.req.Epoch == 1) || isStale != (err != nil) || took.Milliseconds() != tt.took {
					t.Errorf("write %d ended after %v with the error %v", i, took, err)
				}
			})
		}
		p.client.FlushStores()
		open.Wait()
	})
}

// slowHome returns the length of a write's value as its number of siblings. It refuses the key "refused", and needs
// 800 ms for the key "slow".
type slowHome struct{ stub }

func (h *slowHome) ServeForward(ctx context.Context, req message.ForwardRequest) (message.PutResult, error) {
	switch req.Put.Key.Name {
	case "refused":
		return message.PutResult{}, message.ErrHomeAtCapacity
	case "slow":
		time.Sleep(800 * time.Millisecond)
	}
	if ctx.Err() == nil {
		h.recordCall(req.Put.Key.Name)
	}
	return message.PutResult{Siblings: len(req.Put.Value)}, nil
}

func TestForwardedWritesKeepTheirOutcomes(t *testing.T) {
	withPair(t, func(p *pair) {
		home := new(slowHome)
		p.server.Coordinator = home
		ctx, cancel := context.WithTimeout(p.ctx, time.Second)
		defer cancel()
		all := make([]*message.ForwardRequest, 40) // these need several calls
		for i := range all {
			put := message.Put{Key: key, Value: make([]byte, fullBatchBytes/10+i)}
			put.N = 3
			all[i] = &message.ForwardRequest{Put: put}
		}
		all[1].Put.Key.Name, all[2].Put.Key.Name = "refused", "slow"
		var open sync.WaitGroup
		open.Add(len(all))
		p.client.ForwardAll(ctx, 2, all, func(i int, result message.PutResult, err error) {
			defer open.Done()
			isRight := err == nil && result.Siblings == len(all[i].Put.Value)
			switch all[i].Put.Key.Name {
			case "refused":
				isRight = errors.Is(err, message.ErrBusyHome)
			case "slow":
				e, ok := errors.AsType[*kv.Error](err)
				isRight = ok && e.Code == kv.CodeTimeout && e.Outcome == kv.Unknown
			}
			if !isRight {
				t.Errorf("write %d has %d siblings and the error %v", i, result.Siblings, err)
			}
		})
		open.Wait()
		if time.Sleep(time.Second); len(home.recordedCalls()) != len(all)-1 {
			t.Errorf("the home finished %d writes, want %d", len(home.recordedCalls()), len(all)-1)
		}
	})
}

func TestMalformedBatchesAreRefused(t *testing.T) {
	withPair(t, func(p *pair) {
		match := (&message.MatchRequest{Bucket: "b", Keys: []message.KeyDigest{{Name: "key", Digest: 1}}}).Append(nil)
		store := wire.AppendBytes(nil, message.StoreByHome{StoreRequest: message.StoreRequest{Key: key}}.Append(nil))
		for method, body := range map[transport.Method][]byte{methodMatch: match, methodStoreAll: store} {
			for n := range body {
				if _, err := unwrapReply(p.raw.Call(p.ctx, 2, method, body[:n])); err == nil || len(p.remote.recordedCalls()) > 0 {
					t.Errorf("method %d accepted %d of %d bytes", method, n, len(body))
				}
			}
		}
	})
}
