//go:build e2e

package chaos

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

const (
	ledgerBucket   = "orders"
	ledgerInterval = 250 * time.Millisecond
	ledgerSize     = 1000 // bytes in a value, which fits into a watch event
	// The first coldKeys keys of a ledger stay, so they must survive every compaction and fold.
	coldKeys = 20
)

// ledger is the only writer of the keys with one prefix, and knows which states each may have. It creates numbered keys,
// updates the newest and deletes the oldest. It reads a key before each change, and deletes it only after all watchers have
// seen its last version, so that no change hides a lost write or event.
type ledger struct {
	*roamingClient[*client.Client]

	bucket, prefix string
	window         int              // number of live keys, besides the cold ones
	live           []int            // in the order of deletion
	created        *progressCounter // once the window is full, each new key needs a delete
	resets         atomic.Int64

	mu       sync.Mutex
	keys     []ledgerKey // only the writer changes them, so it reads them without the lock
	watchers []*ledgerWatcher
}

type ledgerKey struct {
	sent, acknowledged int // versions
	dueAt, deletedAt   time.Time
	isDeleteSent       bool
	isInDoubt          bool // a write had an unknown outcome, so a value may outlast the delete
}

func (k ledgerKey) allowsVersion(version int) bool {
	switch {
	case !k.deletedAt.IsZero():
		return version == 0 || k.isInDoubt
	case k.isDeleteSent:
		return version <= k.sent
	}
	return k.acknowledged <= version && version <= k.sent
}

// startLedgers starts a ledger in an ordinary bucket, and one on each side of the link. The watchers of the latter two use the
// other cluster, and so check that every key and delete crosses the link.
//
//nolint:contextcheck // the helpers use the test's context
func (s *soak) startLedgers(watching context.Context) {
	s.finalChecks = append(s.finalChecks, s.checkLink)
	for _, c := range []struct {
		bucket, unit    string
		writer, watched *soakSite
	}{
		{ledgerBucket, "local keys", s.east, s.east},
		{linkedBucket, "linked keys", s.east, s.west},
		{linkedBucket, "linked keys", s.west, s.east},
	} {
		l := &ledger{
			roamingClient: c.writer.connectWriter(c.bucket), bucket: c.bucket, prefix: c.writer.name + ":",
			window: int(*soakRound / ledgerInterval), created: s.newProgress(c.unit),
		}
		l.startWatchers(watching, c.watched)
		s.startWorker(ledgerInterval, l.runStep)
		s.ledgers = append(s.ledgers, l)
		s.finalChecks = append(s.finalChecks, func() { l.checkFinalState(c.watched) })
	}
}

func (l *ledger) nameKey(number int) kv.Key {
	return kv.Key{Bucket: l.bucket, Name: l.prefix + strconv.Itoa(number)}
}

func (l *ledger) changeKey(number int, change func(*ledgerKey)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	change(&l.keys[number])
}

func (l *ledger) runStep() {
	if len(l.live) >= l.window {
		oldest := l.live[0]
		if l.live = l.live[1:]; !l.isSeenByWatchers(oldest) || !l.deleteKey(oldest) {
			l.live = append(l.live, oldest)
		}
	}
	if len(l.live) < l.window {
		l.createKey()
	}
	if recent := len(l.keys) - 1 - rand.IntN(min(len(l.keys), l.window/8+1)); l.keys[recent].dueAt.IsZero() {
		if _, causal, ok := l.readKey(recent); ok {
			l.putKey(recent, causal)
		}
	}
	number := rand.IntN(len(l.keys))
	if version, _, _ := l.readKey(number); version > 0 && !l.keys[number].deletedAt.IsZero() && l.keys[number].isInDoubt {
		l.deleteKey(number)
	}
}

func (l *ledger) createKey() {
	number := len(l.keys)
	l.mu.Lock()
	l.keys = append(l.keys, ledgerKey{})
	l.mu.Unlock()
	if number >= coldKeys {
		l.live = append(l.live, number)
	}
	if l.putKey(number, "") {
		l.created.Add(1)
	}
}

func (l *ledger) readKey(number int) (version int, causal string, ok bool) {
	found, err := l.pickNode().Get(l.soak.t.Context(), l.nameKey(number), client.Read{Timeout: soakTimeout})
	if !l.noteResult(err) {
		return 0, "", false
	}
	return l.checkValues(number, listValues(found)), cmp.Or(found.Context, client.ContextOf(err)), true
}

func (l *ledger) checkValues(number int, values []string) (version int) {
	key, k := l.nameKey(number), l.keys[number]
	if version = l.soak.parseVersion(key.Name, ledgerSize, values); !k.allowsVersion(version) {
		l.soak.addViolationf("%v has version %d, but %d was acknowledged (deleted: %t)", key, version, k.acknowledged, !k.deletedAt.IsZero())
	}
	return version
}

func (l *ledger) putKey(number int, causal string) bool {
	l.changeKey(number, func(k *ledgerKey) { k.sent++ })
	key, options := l.nameKey(number), client.Write{Context: causal, Blind: causal == "", Timeout: soakTimeout}
	_, err := l.pickNode().Put(l.soak.t.Context(), key, makeVersion(key.Name, l.keys[number].sent, ledgerSize), options)
	return l.noteWrite(number, err, func(k *ledgerKey) { k.acknowledged = k.sent })
}

func (l *ledger) deleteKey(number int) bool {
	_, causal, ok := l.readKey(number)
	if !ok {
		return false
	}
	l.changeKey(number, func(k *ledgerKey) { k.isDeleteSent = true })
	_, err := l.pickNode().Delete(l.soak.t.Context(), l.nameKey(number), client.Write{Context: causal, Timeout: soakTimeout})
	return l.noteWrite(number, err, func(k *ledgerKey) { k.deletedAt = time.Now() })
}

func (l *ledger) noteWrite(number int, err error, onSuccess func(*ledgerKey)) bool {
	ok := l.noteResult(err)
	if ok {
		l.changeKey(number, onSuccess)
	} else if client.OutcomeOf(err) != kv.NotApplied {
		l.changeKey(number, func(k *ledgerKey) { k.isInDoubt = true })
	}
	return ok
}

// isSeenByWatchers reports whether all watchers have a key's last version, or have been reported for missing it.
func (l *ledger) isSeenByWatchers(number int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	k := &l.keys[number]
	k.dueAt = cmp.Or(k.dueAt, time.Now())
	for _, w := range l.watchers {
		if k.isDeleteSent || w.versions[number] >= k.acknowledged {
			continue
		}
		if !isOverdue(k.dueAt) {
			return false
		}
		l.soak.addViolationf("%s has missed version %d of %v", w.name, k.acknowledged, l.nameKey(number))
	}
	return true
}

func (l *ledger) checkDeletesSeen() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.watchers {
		for number, version := range w.versions {
			if k := l.keys[number]; version != deleted && !k.isInDoubt && !k.deletedAt.IsZero() && isOverdue(k.deletedAt) {
				l.soak.addViolationf("%s still has %v, which was deleted at %s", w.name, l.nameKey(number), k.deletedAt.Format(time.TimeOnly))
				delete(w.versions, number)
			}
		}
	}
}

func (s *soak) checkLink() {
	if out, err := s.east.tryCommand(fmt.Sprint("link status --wait ", patienceRounds**soakRound)); err != nil {
		s.addViolationf("the link does not catch up: %s", out)
	}
	s.awaitSuccess("the linked clusters differ", func() error {
		_, err := s.east.compareBucket(s.west, linkedBucket)
		return err
	})
}

// checkFinalState checks every key that the ledger has ever written, in the cluster and in the watchers.
func (l *ledger) checkFinalState(site *soakSite) {
	var stored bucketModel
	l.soak.awaitSuccess("the watchers are out of date", func() (err error) {
		if stored, err = site.scanBucket(l.bucket); err != nil {
			return err
		}
		return l.compareWatchers(stored)
	})
	if stored == nil {
		return
	}
	inDoubt := 0
	for number, k := range l.keys {
		if l.checkValues(number, stored[l.nameKey(number).Name]); k.isInDoubt {
			inDoubt++
		}
	}
	l.soak.t.Logf("figure: %s/%s* has had %d keys, %d with an unknown outcome; watchers were reset %d times",
		l.bucket, l.prefix, len(l.keys), inDoubt, l.resets.Load())
}

func (l *ledger) compareWatchers(stored bucketModel) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for number := range l.keys {
		key := l.nameKey(number)
		want := l.soak.parseVersion(key.Name, ledgerSize, stored[key.Name])
		for _, w := range l.watchers {
			if got := w.versions[number]; cmp.Or(got, deleted) != cmp.Or(want, deleted) {
				return fmt.Errorf("%s has version %d of %v, want %d", w.name, got, key, want)
			}
		}
	}
	return nil
}
