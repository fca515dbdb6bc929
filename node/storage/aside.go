package storage

import (
	"time"

	"github.com/starling-kv/starling/node/storage/engine"
)

// While most updates ask for no sync, aside runs a sync beside later commits, and only the
// updates that asked for it wait. Otherwise the committing goroutine syncs itself, and updates
// that arrive meanwhile form the next round. aside belongs to that goroutine.
type asyncSyncer struct {
	engine         engine.Syncer // nil: it cannot
	unsyncedCredit int           // goes up with each update that asks for no sync, and down with each other
	waiting        []func(error)
	running        bool
}

// maxUnsyncedCredit is how many updates in a row have to ask for a sync before all wait for it.
const maxUnsyncedCredit = 256

// observeUpdate notes whether an update asks for a sync, and reports whether that is to run aside.
func (a *asyncSyncer) observeUpdate(sync bool) bool {
	async := sync && a.engine != nil && a.unsyncedCredit > 0
	if sync {
		a.unsyncedCredit = max(a.unsyncedCredit-1, 0)
	} else {
		a.unsyncedCredit = min(a.unsyncedCredit+1, maxUnsyncedCredit)
	}
	return async
}

// startAsyncSync begins a sync if somebody waits for one and none runs. That it has ended is a
// task like others, for which the committing goroutine waits in any case.
func (s *Store) startAsyncSync() {
	a := &s.asyncSync
	switch {
	case len(a.waiting) == 0 || a.running:
		return
	case s.counts.failed.Load():
		s.completeAll(a.waiting, ErrFailed)
		a.waiting = nil
		return
	}
	waiting, sync, commits := a.waiting, a.engine.BeginSync(), s.counts.commits.Load()
	a.waiting, a.running = nil, true
	ended := func(err error) {
		a.running = false
		if err == nil {
			s.counts.syncs.Add(1)
			s.unsynced = s.unsynced && s.counts.commits.Load() != commits
		}
		s.completeAll(waiting, err)
	}
	s.queue.expectTask()
	go func() {
		begun := time.Now()
		s.syncing.start()
		err := sync()
		s.syncing.stop()
		s.syncTimes.add(time.Since(begun))
		s.queue.putExpected(task{done: ended, run: func(r *round) (bool, error) {
			r.err = err
			return false, nil
		}})
	}()
}

func (s *Store) completeAll(waiting []func(error), err error) {
	for _, done := range waiting {
		s.completeTask(done, err)
	}
}
