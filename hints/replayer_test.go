package hints

import (
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/kv"
)

// converged reports whether a peer has pulled the current records of the keys 0 to keys-1.
func (w *world) converged(id kv.NodeID, keys int) bool {
	defer w.lock()()
	for i := range keys {
		if w.peers[id].holds[key(i)] != w.localDigest(key(i), true) {
			return false
		}
	}
	return true
}

// TestReplay checks that a target receives all missed writes soon after it reconnects, and that its hints are
// then removed.
func TestReplay(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(2, func(p *peer) { p.down = true })
		const keys = 900
		for i := range keys {
			w.miss(2, key(i))
		}
		time.Sleep(10 * time.Second)
		if n := w.takeRequests(); len(n) > 0 {
			t.Errorf("requests were sent to a node that is down: %v", n)
		}
		w.peer(2, func(p *peer) { p.down = false })
		time.Sleep(2 * sweepInterval)
		if !w.converged(2, keys) {
			t.Error("the target has not pulled all keys")
		}
		if o := w.backlog(2); o != (Backlog{Target: 2}) || len(w.entries(2)) > 0 {
			t.Errorf("backlog %+v, want none", o)
		}
		if s := w.replay.Stats(); s.Replayed != keys || s.Failed > 0 {
			t.Errorf("%+v", s)
		}
		for i, n := range w.takeRequests() {
			if limit := []int{firstBatchKeys, maxBatchKeys}[min(i, 1)]; n.to != 2 || n.fallback || n.keys > limit {
				t.Errorf("request %d: %+v", i, n)
			}
		}
	})
}

// TestReplayIsPaced checks that replay follows the batch size and the delays that the target asks for.
func TestReplayIsPaced(t *testing.T) {
	for name, busy := range map[string]func(p *peer){
		"busy reply":       func(p *peer) { p.pause = time.Second },
		"overloaded error": func(p *peer) { p.err = &kv.Error{Code: kv.CodeOverloaded, RetryAfter: time.Second} },
	} {
		t.Run(name, func(t *testing.T) {
			withWorld(t, func(w *world) {
				w.peer(2, func(p *peer) { p.down, p.capacity = true, 10 })
				for i := range 200 {
					w.miss(2, key(i))
				}
				time.Sleep(time.Second)
				w.peer(2, func(p *peer) { p.down = false; busy(p) })
				time.Sleep(10 * time.Second)
				if n := len(w.takeRequests()); n < 9 || n > 11 {
					t.Errorf("a busy node was asked %d times in 10 s", n)
				}
				w.peer(2, func(p *peer) { p.pause, p.err = 0, nil })
				time.Sleep(1100 * time.Millisecond)
				if n := len(w.takeRequests()); n != 1+(200-firstBatchKeys+9)/10 || !w.converged(2, 200) {
					t.Errorf("%d requests for 200 keys", n)
				}
				if f := w.replay.Stats().Failed; f > 0 {
					t.Errorf("%d steps count as failed", f)
				}
			})
		})
	}
}

// TestWriteMissedDuringReplay makes a replica miss new writes to a key while hinted handoff is delivering
// that key. The new writes must be delivered too, whatever the timing.
func TestWriteMissedDuringReplay(t *testing.T) {
	withWorld(t, func(w *world) {
		w.slowDisk(3 * time.Millisecond)
		w.peer(2, func(p *peer) { p.down = true })
		for i := range 5 {
			w.miss(2, key(i))
		}
		var again atomic.Int64
		again.Store(40)
		w.peer(2, func(p *peer) {
			p.down, p.slow = false, time.Millisecond
			p.onPull = func(k kv.Key) {
				if left := again.Add(-1); left > 0 {
					time.AfterFunc(time.Duration(left)*time.Millisecond/2, func() { w.miss(2, k) })
				}
			}
		})
		time.Sleep(20 * time.Second)
		if again.Load() > 0 || !w.converged(2, 5) || w.backlog(2).Missed.Count > 0 {
			t.Errorf("%d to come, %+v", again.Load(), w.backlog(2))
		}
	})
}

// TestWriteMissedBetweenReplays checks that the Log stops storing duplicate hints once a delivery has ended.
// During a delivery it stores a hint again even if the key already has one. The test ends a delivery in
// various ways, and then expects no second hint for such a key.
func TestWriteMissedBetweenReplays(t *testing.T) {
	for name, last := range map[string]struct {
		is   func(p *peer)
		away bool // whether the target is down after the replay
	}{
		"failed":           {func(p *peer) { p.err = errors.New("disk") }, false},
		"left keys behind": {func(p *peer) { p.refuse = func(kv.Key) bool { return true } }, false},
		"was cut short":    {func(p *peer) { p.pause = time.Minute }, true},
	} {
		t.Run(name, func(t *testing.T) {
			withWorld(t, func(w *world) {
				w.peer(2, func(p *peer) { p.down = true })
				w.miss(2, key(1))
				time.Sleep(5 * time.Second)
				w.peer(2, func(p *peer) { p.down = false; last.is(p) })
				time.Sleep(5 * time.Second)
				w.peer(2, func(p *peer) { p.down = last.away })
				time.Sleep(2 * time.Minute)
				w.takeWrites()
				w.miss(2, key(1))
				time.Sleep(2 * flushInterval)
				if n := w.takeWrites(); n > 0 || len(w.takeRequests()) == 0 || w.backlog(2).Missed.Count != 1 {
					t.Errorf("%d entries were written, %+v", n, w.backlog(2))
				}
			})
		})
	}
}

// TestTargetsAreIndependent checks that a slow target does not delay other targets, and that retries of a
// failing target back off.
func TestTargetsAreIndependent(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(2, func(p *peer) { p.slow = time.Minute })
		w.peer(3, func(p *peer) { p.err = errors.New("not registered") })
		for _, id := range []kv.NodeID{2, 3} {
			for i := range 10 {
				w.miss(id, key(i))
			}
		}
		time.Sleep(3 * time.Second)
		w.peer(3, func(p *peer) { p.err = nil })
		time.Sleep(3 * time.Second)
		if !w.converged(3, 10) {
			t.Error("a node waits for another that is slow")
		}
		w.peer(3, func(p *peer) { p.err = errors.New("disk") })
		for i := range 10 {
			w.miss(3, key(i))
		}
		w.takeRequests()
		time.Sleep(3 * time.Minute)
		if n := len(w.takeRequests()); n < 10 || n > 40 {
			t.Errorf("%d requests to failing nodes in 3 minutes", n)
		}
	})
}

// TestRejectedKeysAreRetried checks that keys which a target fails to pull do not block its other keys, and
// are retried periodically.
func TestRejectedKeysAreRetried(t *testing.T) {
	withWorld(t, func(w *world) {
		bad := func(k kv.Key) bool { return len(k.Name) == 2 } // matches the keys k0 to k9
		w.peer(2, func(p *peer) { p.down, p.refuse, p.capacity = true, bad, 7 })
		const keys = 500
		for i := range keys {
			w.miss(2, key(i))
		}
		time.Sleep(time.Second)
		w.peer(2, func(p *peer) { p.down = false })
		time.Sleep(5 * time.Second)
		if o := w.backlog(2); o.Missed.Count != 10 || w.converged(2, 10) {
			t.Errorf("unexpected backlog %+v", o)
		}
		w.takeRequests()
		time.Sleep(10 * time.Minute)
		if n := len(w.takeRequests()); n < 20 || n > 200 {
			t.Errorf("rejected keys were retried %d times in 10 minutes", n)
		}
		w.peer(2, func(p *peer) { p.refuse = nil })
		time.Sleep(time.Minute)
		if !w.converged(2, keys) || w.backlog(2).Missed.Count > 0 {
			t.Errorf("unexpected backlog %+v", w.backlog(2))
		}
	})
}

// TestPages checks that a backlog too large to read into memory at once is delivered with few scans of the
// store, even if the replica rejects some keys.
func TestPages(t *testing.T) {
	withWorld(t, func(w *world) {
		w.setLimits(1<<30, 1<<30)
		w.peer(2, func(p *peer) { p.down = true; p.refuse = func(k kv.Key) bool { return k.Hash()%100 == 0 } })
		const keys = 2*pageLen + 10
		for i := range keys {
			w.miss(2, key(i))
			if i%1000 == 0 {
				time.Sleep(flushInterval)
			}
		}
		time.Sleep(time.Second)
		w.takeScans()
		w.peer(2, func(p *peer) { p.down = false })
		time.Sleep(2 * time.Second)
		if o := w.backlog(2); o.Missed.Count == 0 || o.Missed.Count > keys/50 || o.Dropped > 0 {
			t.Errorf("%+v", o)
		}
		if n := w.takeScans(); n > 10 {
			t.Errorf("%d scans", n)
		}
	})
}

// TestReplayAfterRestart checks that hints, and records held for other replicas, survive restarts, including
// a restart during replay.
func TestReplayAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		stop := w.start()
		w.peer(2, func(p *peer) { p.down = true })
		for i := range 100 {
			w.miss(2, key(i))
		}
		w.write(2, key(100))
		stop()
		stop = w.start()
		time.Sleep(6 * time.Second)
		if o := w.backlog(2); o.Missed.Count != 100 || !o.Missed.Oldest.Equal(epoch) || o.Fallback.Count != 1 {
			t.Errorf("%+v", o)
		}
		w.peer(2, func(p *peer) { p.down, p.slow = false, 100*time.Millisecond })
		time.Sleep(sweepInterval)
		stop() // stops in the middle of the replay
		stop = w.start()
		time.Sleep(10 * time.Second)
		if !w.converged(2, 100) || len(w.fetched(2)) != 101 || w.backlog(2) != (Backlog{Target: 2}) {
			t.Errorf("%+v", w.backlog(2))
		}
		stop()
	})
}

// TestRedirected checks that hints for a former replica go to the current replicas, even while the former
// replica is down. A hint without a local record is dropped.
func TestRedirected(t *testing.T) {
	for _, away := range []bool{true, false} {
		withWorld(t, func(w *world) {
			w.peer(3, func(p *peer) { p.down = true })
			for i := range 20 {
				w.miss(3, key(i))
			}
			w.log.Missed(3, partition(key(20)), key(20)) // a hint without a local record
			time.Sleep(time.Second)
			w.setOwners(1, 2, 4, 5)
			w.peer(3, func(p *peer) { p.down = away })
			time.Sleep(5 * time.Second)
			for _, id := range []kv.NodeID{2, 4} {
				if !w.converged(id, 20) {
					t.Errorf("down %v: node %d has not pulled all keys", away, id)
				}
			}
			if w.converged(5, 1) || len(w.fetched(3)) > 0 {
				t.Error("a node that owns nothing was asked")
			}
			if s := w.replay.Stats(); len(s.Backlogs) > 0 || s.Redirected != 21 {
				t.Errorf("%+v", s)
			}
		})
	}
}

// TestRedirectedBeyondN checks that a hint is redirected to the key's replicas if its target is in the
// partition's preference list, but not among the record's first n nodes.
func TestRedirectedBeyondN(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(4, func(p *peer) { p.refuse = func(kv.Key) bool { return true } })
		w.setOwners(1, 2, 3, 4)
		w.miss(4, key(0))
		time.Sleep(5 * time.Second)
		if !w.converged(2, 1) || !w.converged(3, 1) || len(w.replay.Stats().Backlogs) > 0 {
			t.Errorf("%+v", w.replay.Stats())
		}
	})
}

// TestFallbackRecords checks that a record held on behalf of another replica is removed when that replica has
// confirmed it, and no earlier.
func TestFallbackRecords(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(2, func(p *peer) { p.down = true })
		for i := range 100 {
			w.write(2, key(i))
		}
		time.Sleep(10 * time.Second)
		if o := w.backlog(2); o.Fallback.Count != 100 || o.Fallback.Bytes < 100*entryOverhead || len(w.takeRequests()) > 0 {
			t.Errorf("%+v", o)
		}
		w.peer(2, func(p *peer) { p.down = false; p.refuse = func(k kv.Key) bool { return k == key(7) } })
		time.Sleep(2 * fallbackScanInterval)
		if o := w.backlog(2); o.Fallback.Count != 1 || w.fallbackCount() != 1 {
			t.Errorf("%+v, %d copies", o, w.fallbackCount())
		}
		w.peer(2, func(p *peer) { p.refuse = nil })
		time.Sleep(time.Minute)
		if len(w.fetched(2)) != 100 || w.fallbackCount() > 0 || len(w.replay.Stats().Backlogs) > 0 {
			t.Errorf("%+v, %d copies", w.replay.Stats(), w.fallbackCount())
		}
		for _, n := range w.takeRequests() {
			if !n.fallback {
				t.Error("a request did not include fallback records")
			}
		}
	})
}

// TestFallbackRecordThatChanges checks that, if a record held for another replica changes during handoff, it
// is kept until the new version has been delivered too.
func TestFallbackRecordThatChanges(t *testing.T) {
	withWorld(t, func(w *world) {
		w.write(2, key(0))
		changes := 5
		w.peer(2, func(p *peer) {
			p.slow = 10 * time.Millisecond
			p.onPull = func(k kv.Key) {
				if changes--; changes >= 0 {
					time.AfterFunc(0, func() { w.write(2, k) })
				}
			}
		})
		w.slowDisk(time.Millisecond)
		var last uint64
		for range 600 {
			if w.fallbackCount() > 0 {
				unlock := w.lock()
				last = w.localDigest(key(0), true)
				unlock()
			}
			time.Sleep(100 * time.Millisecond)
		}
		if w.fallbackCount() > 0 || w.fetched(2)[key(0)] != last {
			t.Error("the fallback record was dropped before its last version was delivered")
		}
	})
}

// TestFallbackRecordsRedirected checks that records held for a former replica go to all current replicas,
// which may include this node. The records must be kept until every replica has them.
func TestFallbackRecordsRedirected(t *testing.T) {
	for _, away := range []bool{true, false} {
		withWorld(t, func(w *world) {
			w.peer(3, func(p *peer) { p.down = true })
			for i := range 20 {
				w.write(3, key(i))
			}
			w.peer(4, func(p *peer) { p.down = true })
			time.Sleep(time.Second)
			w.setOwners(1, 2, 4, 5)
			w.peer(3, func(p *peer) { p.down = away })
			time.Sleep(time.Minute)
			if w.fallbackCount() != 20 {
				t.Errorf("down %v: %d copies are left while an owner lacks them", away, w.fallbackCount())
			}
			want := w.fetched(2)[key(3)]
			w.peer(4, func(p *peer) { p.down = false })
			time.Sleep(2 * time.Minute) // wait for the next retry; the retry delay grew while node 4 was down
			if w.fallbackCount() > 0 || len(w.replay.Stats().Backlogs) > 0 {
				t.Errorf("down %v: %+v, %d copies", away, w.replay.Stats(), w.fallbackCount())
			}
			for _, id := range []kv.NodeID{self, 2, 4} {
				if got := w.fetched(id); len(got) != 20 || got[key(3)] != want {
					t.Errorf("node %d has %d", id, len(got))
				}
			}
		})
	}
}

// TestFallbackRecordsWithoutOwner checks that a record held for another node is kept while its key has no
// replicas, because it may be the only copy.
func TestFallbackRecordsWithoutOwner(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(3, func(p *peer) { p.down = true })
		w.write(3, key(0))
		w.setOwners()
		time.Sleep(time.Minute)
		if w.fallbackCount() != 1 {
			t.Error("the only copy of the record was dropped")
		}
		w.setOwners(2)
		time.Sleep(2 * rerouteInterval)
		if w.fallbackCount() > 0 || len(w.fetched(2)) != 1 {
			t.Errorf("%d copies are left, the new owner has %d", w.fallbackCount(), len(w.fetched(2)))
		}
	})
}

// TestReplayModel applies random writes and faults. It checks that everything is delivered once the faults
// end, and that the same input produces the same requests.
func TestReplayModel(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		ops := rapid.SliceOfN(rapid.IntRange(0, 999), 1, 80).Draw(rt, "ops")
		run := func() (nudges []sentRequest) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				w.slowDisk(time.Millisecond)
				stop := w.start()
				synctest.Wait()
				for _, op := range ops {
					target, k := kv.NodeID(2+op%2), key(op/2%10)
					switch op / 100 {
					case 0, 1, 2:
						w.miss(target, k)
					case 3:
						w.write(target, k)
					case 4:
						w.peer(target, func(p *peer) { p.down = !p.down })
					case 5:
						w.peer(target, func(p *peer) { p.pause = time.Duration(op%3) * time.Second })
					case 6:
						w.peer(target, func(p *peer) { p.refuse = func(other kv.Key) bool { return other == k } })
					case 7:
						w.peer(target, func(p *peer) { p.capacity, p.slow = op%5, time.Duration(op%7)*time.Millisecond })
					case 8:
						time.Sleep(time.Duration(op) * time.Millisecond)
					default:
						stop()
						stop = w.start()
					}
					synctest.Wait() // lets goroutines settle, so that the next operation is deterministic
				}
				for id := kv.NodeID(2); id < 4; id++ {
					w.peer(id, func(p *peer) { p.down, p.pause, p.refuse = false, 0, nil })
				}
				time.Sleep(2 * time.Minute)
				left := len(w.entries(2)) + len(w.entries(3)) + w.fallbackCount()
				if s := w.replay.Stats(); len(s.Backlogs) > 0 || left > 0 {
					rt.Errorf("%+v, %d in the store", s, left)
				}
				stop()
				nudges = w.takeRequests()
			})
			return nudges
		}
		if first, second := run(), run(); !slices.Equal(first, second) {
			rt.Errorf("two runs differ:\n%v\n%v", first, second)
		}
	})
}

func TestReplayWaitsForADistantTarget(t *testing.T) {
	withWorld(t, func(w *world) {
		w.peer(2, func(p *peer) { p.distance, p.slow = 400*time.Millisecond, requestTimeout+time.Second })
		w.miss(2, key(0))
		time.Sleep(2 * requestTimeout)
		if s := w.replay.Stats(); s.Replayed != 1 || s.Failed > 0 {
			t.Errorf("got %+v, want one delivery and no failure", s)
		}
	})
}
