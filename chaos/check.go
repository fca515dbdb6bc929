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

// findings are the results of the checkers.
type findings struct {
	verdicts           []history.Verdict
	acknowledged, lost int
	// loadEnded parts the samples of the load from those of the final reads.
	loadEnded time.Duration
}

// check runs all checkers after the load has ended. Replicas are compared first, because reads repair them.
func (t *trial) check(ctx context.Context) findings {
	w, f := t.work, findings{loadEnded: t.now()}
	var onReplicas []history.Verdict
	if t.hosts[0].admin != "" {
		onReplicas = append(onReplicas, t.converge(ctx), w.dots.Verdict())
	} else {
		t.leftOut = append(t.leftOut, "convergence, dot uniqueness: needs --admin")
	}
	if err := w.readFinal(ctx); err != nil {
		t.breakf("the final reads: %v", err)
	}
	keys := make([]*history.Key, len(w.keys))
	for i, k := range w.keys {
		keys[i] = &k.Key
	}
	on := history.CheckKeys(keys)
	var onRedis []history.Verdict
	if t.redis != nil {
		onRedis = t.redis.checkRest(ctx)
	}
	t.findRaces()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodes.Checked, t.nodes.Note = len(t.episodes), fmt.Sprintf("the load paused for %d recoveries", t.pauses)
	f.acknowledged, f.lost = on.Acknowledged, on.Lost
	f.verdicts = slices.Concat([]history.Verdict{
		on.Set, on.Register, on.Session, on.Resurrection,
		history.CheckCounters(w.counters[:]), history.CheckHomes(w.draws, w.contests),
	}, onRedis, onReplicas, []history.Verdict{t.nodes})
	return f
}

// readFinal reads every key and counter once more.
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
				_, err := w.read(ctx, w.anyHost(), k, history.Read{Final: true})
				return err
			})
		})
	}
	return readers.Wait()
}

func (w *workload) readCounter(ctx context.Context, c *history.Counter) error {
	number, err := w.anyHost().client.Counter(w.keyOf(c.Name)).Get(ctx, strictRead)
	c.Final = number.Whole
	return err
}

// findRaces looks for reports of the race detector, which do not end a node.
func (t *trial) findRaces() {
	if t.stage == nil {
		return
	}
	for _, h := range t.hosts {
		if log, _ := os.ReadFile(t.logOf(h)); bytes.Contains(log, []byte("WARNING: DATA RACE")) {
			t.breakf("%s has a data race: see %s", h.name, t.logOf(h))
		}
	}
}

// partitionsAtOnce bounds the records that the comparison holds in memory.
const partitionsAtOnce = 128

// converge waits until each record has been seen equal on its owners. Reaping goes on meanwhile,
// so there may be no moment at which all records are.
func (t *trial) converge(ctx context.Context) history.Verdict {
	begun, records, left := time.Now(), 0, make(map[string]history.Replicas)
	var c schema.Cluster
	err := retry(ctx, func() (err error) {
		c, _, err = t.view(ctx, t.members()[0])
		return err
	})
	for first := 0; err == nil && first < len(c.Layout.Partitions); first += partitionsAtOnce {
		var unequal map[string]history.Replicas
		err = retry(ctx, func() error {
			held, err := t.dump(ctx, c, first, min(first+partitionsAtOnce, len(c.Layout.Partitions))-1)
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
	if err != nil && v.Broken == 0 {
		v.Breakf("the replicas could not be compared: %v", err)
	}
	v.Note = fmt.Sprintf("compared in %.1f s, without reads", time.Since(begun).Seconds())
	return v
}

// dumpTimeout bounds the dump of some partitions from all members.
const dumpTimeout = 2 * time.Minute

// dump returns what all members hold of the run's buckets in some partitions, and observes the dots.
func (t *trial) dump(ctx context.Context, c schema.Cluster, first, last int) (map[string]history.Replicas, error) {
	ctx, cancel := context.WithTimeout(ctx, dumpTimeout)
	defer cancel()
	held := make(map[string]history.Replicas)
	for _, n := range c.Nodes {
		if !n.Member {
			continue
		}
		err := t.eachRecord(ctx, fmt.Sprintf("%s/replica?partition=%d-%d", t.adminOf(n.Name), first, last), func(r *kvjson.Record) {
			name, owners := recordName(r), c.Layout.Partitions[r.Partition]
			if held[name].Hashes == nil {
				held[name] = history.Replicas{Owners: owners[:min(replicas, len(owners))], Hashes: make(map[string]string)}
			}
			held[name].Hashes[n.Name] = r.Hash
			t.work.observeDots(r)
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return held, nil
}

func (t *trial) eachRecord(ctx context.Context, url string, each func(*kvjson.Record)) error {
	body, err := t.Ask(ctx, http.MethodGet, url)
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // only read
	for lines := json.NewDecoder(body); ; {
		var r kvjson.Record
		switch err := lines.Decode(&r); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case r.Bucket == t.work.bucket || r.Bucket == t.work.homes || t.redis != nil && slices.Contains(redisBuckets, r.Bucket):
			each(&r)
		}
	}
}
