package chaos

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/schema"
)

// checkResults holds the results of all checkers.
type checkResults struct {
	verdicts           []history.Verdict
	acknowledged, lost int
	// loadEnded is when the load stopped. Requests recorded after it are the final verification reads.
	loadEnded time.Duration
}

// runCheckers runs all checkers after the load has stopped. It compares the replicas first, because read
// repair would hide differences between them.
func (t *tester) runCheckers(ctx context.Context) checkResults {
	w, f := t.httpLoad, checkResults{loadEnded: t.now()}
	var onReplicas []history.Verdict
	if t.hosts[0].admin != "" {
		onReplicas = append(onReplicas, t.checkConvergence(ctx), w.dots.Verdict())
	} else {
		t.skipped = append(t.skipped, "convergence, dot uniqueness: needs --admin")
	}
	if err := w.readFinal(ctx); err != nil {
		t.addViolationf("the final reads failed: %v", err)
	}
	keys := make([]*history.Key, len(w.keys))
	for i, k := range w.keys {
		keys[i] = &k.Key
	}
	onKeys := history.CheckKeys(keys)
	var onRedis []history.Verdict
	if t.redisLoad != nil {
		onRedis = t.redisLoad.checkRemaining(ctx)
	}
	t.findRaces()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodeVerdict.Checked, t.nodeVerdict.Note = len(t.faults), fmt.Sprintf("the load paused for %d recoveries", t.pauses)
	f.acknowledged, f.lost = onKeys.Acknowledged, onKeys.Lost
	f.verdicts = slices.Concat([]history.Verdict{
		onKeys.Set, onKeys.Register, onKeys.Session, onKeys.Resurrection,
		history.CheckCounters(w.counters[:]), history.CheckHomes(w.allocations, w.contests),
	}, t.sessions.listVerdicts(t.Sessions), onRedis, onReplicas, []history.Verdict{t.nodeVerdict})
	return f
}

// readFinal reads every key and counter one last time, so that the checkers can detect lost writes.
func (w *workload) readFinal(ctx context.Context) error {
	readers, ctx := errgroup.WithContext(ctx)
	readers.SetLimit(16)
	for i := range w.counters {
		c := &w.counters[i]
		readers.Go(func() error { return retry(ctx, func() error { return w.readCounter(ctx, c) }) })
	}
	for _, k := range w.keys {
		if ctx.Err() != nil {
			break
		}
		readers.Go(func() error {
			return retry(ctx, func() error {
				_, err := w.readKey(ctx, w.randomHost(), k, history.Read{Final: true})
				return err
			})
		})
	}
	return readers.Wait()
}

func (w *workload) readCounter(ctx context.Context, c *history.Counter) error {
	number, err := w.randomHost().client.Counter(w.keyOf(c.Name)).Get(ctx, strictRead)
	c.Final = number.Whole
	return err
}

// findRaces records a violation for each node whose log contains a report of the race detector. A data race
// does not make the node exit.
func (t *tester) findRaces() {
	if t.local == nil {
		return
	}
	for _, h := range t.hosts {
		if log, _ := os.ReadFile(t.logPath(h)); bytes.Contains(log, []byte("WARNING: DATA RACE")) {
			t.addViolationf("%s has a data race: see %s", h.name, t.logPath(h))
		}
	}
}

// partitionsPerBatch limits how many partitions the convergence check holds in memory.
const partitionsPerBatch = 128

// checkConvergence waits until, for each record, all replicas have been seen to agree at least once.
// Different records may agree at different times, because tombstone garbage collection keeps changing them.
func (t *tester) checkConvergence(ctx context.Context) history.Verdict {
	start, records, left := time.Now(), 0, make(map[string]history.Replicas)
	var c schema.Cluster
	err := retry(ctx, func() (err error) {
		c, _, err = t.fetchView(ctx, t.currentMembers()[0])
		return err
	})
	for first := 0; err == nil && first < len(c.Layout.Partitions); first += partitionsPerBatch {
		var unequal map[string]history.Replicas
		err = retry(ctx, func() error {
			held, err := t.dumpPartitions(ctx, c, first, min(first+partitionsPerBatch, len(c.Layout.Partitions))-1)
			if err != nil {
				return err
			}
			if unequal == nil {
				records, unequal = records+len(held), held
			}
			maps.DeleteFunc(unequal, func(name string, _ history.Replicas) bool { return held[name].Equal() })
			if len(unequal) > 0 {
				return fmt.Errorf("%d records differ", len(unequal))
			}
			return nil
		})
		maps.Copy(left, unequal)
	}
	v := history.CheckConvergence(records, left)
	if err != nil && v.Violations == 0 {
		v.AddViolationf("the replicas could not be compared: %v", err)
	}
	v.Note = fmt.Sprintf("compared in %.1f s, without reads", time.Since(start).Seconds())
	return v
}

// dumpTimeout limits the time to fetch one batch of partitions from all members.
const dumpTimeout = 2 * time.Minute

// dumpPartitions returns the hash that each member holds for each of the run's records in the partitions
// [first, last]. It also feeds the records to the check that no two writes share a dot (a version
// identifier).
func (t *tester) dumpPartitions(ctx context.Context, c schema.Cluster, first, last int) (map[string]history.Replicas, error) {
	ctx, cancel := context.WithTimeout(ctx, dumpTimeout)
	defer cancel()
	held := make(map[string]history.Replicas)
	for _, n := range c.Nodes {
		if !n.Member {
			continue
		}
		err := t.forEachRecord(ctx, fmt.Sprintf("%s/replica?partition=%d-%d", t.adminURL(n.Name), first, last), func(r *kvjson.Record) {
			name, owners := recordName(r), c.Layout.Partitions[r.Partition]
			if held[name].Hashes == nil {
				held[name] = history.Replicas{Owners: owners[:min(replicas, len(owners))], Hashes: make(map[string]string)}
			}
			held[name].Hashes[n.Name] = r.Hash
			t.httpLoad.observeDots(r)
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return held, nil
}

func (t *tester) forEachRecord(ctx context.Context, url string, each func(*kvjson.Record)) error {
	body, err := t.Request(ctx, http.MethodGet, url)
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // the body is only read
	for lines := json.NewDecoder(body); ; {
		var r kvjson.Record
		switch err := lines.Decode(&r); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case r.Bucket == t.httpLoad.bucket || r.Bucket == t.httpLoad.homeBucket || t.redisLoad != nil && slices.Contains(redisBuckets, r.Bucket):
			each(&r)
		}
	}
}
