//go:build e2e

package chaos

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

const (
	sessionBucket, expiryBucket, quotaBucket, overwriteBucket = "profiles", "leases", "uploads", "frames"

	soakSessions = 4
	smallSize    = 100
)

// soakSession writes one key, and reads those of all sessions with r=1. It keeps its token for the whole run.
type soakSession struct {
	*roamingClient[*client.Client]

	index    int
	token    string
	checker  *history.Causality
	checking *sync.Mutex // lets a session tell its own violations from those of the others
	seen     history.Observer

	reads, writes *progressCounter
}

func (s *soak) startSessions() {
	checker, checking := new(history.Causality), new(sync.Mutex)
	for i := range soakSessions {
		c := &soakSession{
			roamingClient: s.east.connectWriter(sessionBucket), index: i, token: "new", checker: checker, checking: checking,
			reads: s.newProgress(history.SessionReads), writes: s.newProgress("session writes"),
		}
		s.startWorker(sessionPause, c.sendRequest)
	}
}

func (c *soakSession) sendRequest() {
	c.current = rand.IntN(len(c.clients)) // anomalies need a change of node
	ctx, session := c.soak.t.Context(), c.pickNode().Session(c.token)
	defer func() { c.token = session.Token() }()
	if time.Since(c.soak.began)%sessionCycle < sessionCycle/3 && rand.IntN(4) == 0 {
		key := kv.Key{Bucket: sessionBucket, Name: fmt.Sprint("user-", c.index)}
		version := c.checker.BeginWrite(&c.seen, key.Name)
		if _, err := session.Put(ctx, key, makeVersion(key.Name, version, smallSize), client.Write{Timeout: sessionTimeout}); c.noteResult(err) {
			c.seen.NoteWritten(key.Name, version)
			c.writes.Add(1)
		}
		return
	}
	key := kv.Key{Bucket: sessionBucket, Name: fmt.Sprint("user-", rand.IntN(soakSessions))}
	if found, err := session.Get(ctx, key, client.Read{R: "1", Timeout: sessionTimeout}); c.noteResult(err) {
		c.checkRead(key.Name, c.soak.parseVersion(key.Name, smallSize, listValues(found)))
	}
}

func (c *soakSession) checkRead(key string, version int) {
	c.checking.Lock()
	defer c.checking.Unlock()
	_, before := c.checker.Summarize()
	c.checker.CheckRead(&c.seen, "", key, version)
	if _, after := c.checker.Summarize(); after != before {
		c.soak.addViolationf("session %d reads the stale version %d of %s at n%d; so far %v", c.index, version, key, c.current+1, after)
	}
	c.reads.Add(1)
}

// leaseWriter writes new keys with a TTL, and reads them before and after they expire.
type leaseWriter struct {
	*roamingClient[*client.Client]

	ttl           time.Duration
	count         int
	pending       []expiringKey
	present, gone *progressCounter
}

// expiringKey must expire between two times.
type expiringKey struct {
	key              kv.Key
	earliest, latest time.Time
}

func (s *soak) startExpiry() {
	w := &leaseWriter{
		roamingClient: s.east.connectWriter(expiryBucket), ttl: (*soakRound / 2).Round(time.Second),
		present: s.newProgress("reads before expiry"), gone: s.newProgress("expiries"),
	}
	s.startWorker(100*time.Millisecond, w.runStep)
	s.finalChecks = append(s.finalChecks, func() {
		s.awaitSuccess("all keys with a TTL must expire", func() error {
			left, err := s.east.scanBucket(expiryBucket)
			if len(left) > 0 {
				return fmt.Errorf("%d are left, such as %s", len(left), slices.Sorted(maps.Keys(left))[0])
			}
			return err
		})
	})
}

func (w *leaseWriter) runStep() {
	const tolerance = time.Second
	w.count++
	key, sent := kv.Key{Bucket: expiryBucket, Name: fmt.Sprint("lease-", w.count)}, time.Now()
	options := client.Write{TTL: w.ttl, Blind: true, Timeout: soakTimeout}
	if _, err := w.pickNode().Put(w.soak.t.Context(), key, makeVersion(key.Name, 1, smallSize), options); w.noteResult(err) {
		w.pending = append(w.pending, expiringKey{key, sent.Add(w.ttl - tolerance), time.Now().Add(w.ttl + tolerance)})
		w.checkKey(w.pending[rand.IntN(len(w.pending))])
	}
	for len(w.pending) > 0 && time.Now().After(w.pending[0].latest) && w.checkKey(w.pending[0]) {
		w.pending = w.pending[1:]
	}
}

// checkKey reports whether the key could be read.
func (w *leaseWriter) checkKey(k expiringKey) bool {
	sent := time.Now()
	_, err := w.pickNode().Get(w.soak.t.Context(), k.key, client.Read{Timeout: soakTimeout})
	switch {
	case !w.noteResult(err):
		return false
	case time.Now().Before(k.earliest):
		if w.present.Add(1); err != nil {
			w.soak.addViolationf("%v is gone %v before its expiry", k.key, time.Until(k.earliest))
		}
	case sent.After(k.latest):
		if w.gone.Add(1); err == nil {
			w.soak.addViolationf("%v exists %v after its expiry", k.key, sent.Sub(k.latest))
		}
	}
	return true
}

// An upload is large enough for a blob file.
const uploadSize, uploadsInQuota = 17 << 10, 24

// quotaFiller fills a bucket until a write is refused, empties it, and starts again. It completes no cycle if the quota is not
// enforced, or not lifted.
type quotaFiller struct {
	*roamingClient[*client.Client]

	count  int
	stored int // acknowledged writes of this cycle
	isFull bool
	cycles *progressCounter

	acknowledged []kv.Key // in this cycle, and not read back yet
}

func (s *soak) startQuota() {
	s.east.runCommand(fmt.Sprintf("bucket set %s --quota %dB", quotaBucket, uploadsInQuota*uploadSize))
	f := &quotaFiller{roamingClient: s.east.connectWriter(quotaBucket), cycles: s.newProgress("quota cycles")}
	s.startWorker(200*time.Millisecond, func() {
		if f.isFull {
			f.emptyBucket()
		} else {
			f.putUpload()
		}
	})
}

func (f *quotaFiller) putUpload() {
	f.count++
	key := kv.Key{Bucket: quotaBucket, Name: fmt.Sprint("upload-", f.count)}
	_, err := f.pickNode().Put(f.soak.t.Context(), key, makeVersion(key.Name, 1, uploadSize), client.Write{Blind: true, Timeout: soakTimeout})
	switch {
	case client.CodeOf(err) == kv.CodeOverQuota:
		f.isFull = true
	case f.noteResult(err):
		f.stored++
		f.acknowledged = append(f.acknowledged, key)
	}
}

func (f *quotaFiller) emptyBucket() {
	ctx := f.soak.t.Context()
	for ; len(f.acknowledged) > 0; f.acknowledged = f.acknowledged[1:] {
		key := f.acknowledged[0]
		found, err := f.pickNode().Get(ctx, key, client.Read{Timeout: soakTimeout})
		if !f.noteResult(err) {
			return
		}
		if f.soak.parseVersion(key.Name, uploadSize, listValues(found)) == 0 {
			f.soak.addViolationf("the acknowledged %v is lost", key)
		}
	}
	for key, err := range f.pickNode().List(ctx, quotaBucket, client.List{Timeout: soakTimeout}) { // includes unacknowledged writes
		if err == nil {
			_, err = f.pickNode().Delete(ctx, key, client.Write{Overwrite: true, Timeout: soakTimeout})
		}
		if !f.noteResult(err) {
			return
		}
	}
	if f.stored >= uploadsInQuota/2 { // an earlier refusal comes from a node that has not noticed the previous deletes
		f.cycles.Add(1)
	}
	f.stored, f.isFull = 0, false
}

// startOverwrites produces garbage, so that the storage engines compact several times in each third of an hour. The values are
// just too small for blob files. Using few keys keeps the backups small.
//
// The keys are long, so that they fill the 16 MiB in which a node lists its recent changes for backups within the first
// third. Short keys take over an hour to do that, which looks like a leak.
func (s *soak) startOverwrites(site *soakSite, writers int, interval time.Duration) {
	site.runCommand("bucket set " + overwriteBucket + " --policy lww")
	for writer := range writers {
		c, writes, version := site.connectWriter(overwriteBucket), s.newProgress("overwrites"), 0
		s.startWorker(interval, func() {
			version++
			key := kv.Key{Bucket: overwriteBucket, Name: fmt.Sprintf("frame-%d-%01000d", writer, version%8)}
			options := client.Write{Overwrite: true, Timeout: sessionTimeout}
			if _, err := c.pickNode().Put(s.t.Context(), key, makeVersion(key.Name, version, 15<<10), options); c.noteResult(err) {
				writes.Add(1)
			}
		})
	}
}
