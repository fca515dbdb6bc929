package replica

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/ring"
	"github.com/starling-kv/starling/vclock"
)

// Reads, queries, listings, counts and backups must agree on what a client sees in a record.
func TestReadersAgree(t *testing.T) {
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		t.Run(policy.String(), func(t *testing.T) {
			r, now := newTestReplica(t, storage.Options{}), time.Unix(1000, 0)
			r.view = viewOf(t, 1, 1)
			clock := func() time.Time { return now }
			c := coordinator.New(coordinator.Config{
				Self: self, Cluster: soleMember{r: r}, Replicas: soleMember{r: r}, Local: r.Replica, Log: zap.NewNop(),
				Clock: kv.NewClock(clock), Now: clock, Random: rand.Uint64,
				Defaults: coordinator.Defaults{N: 1, Timeout: time.Minute},
				Bucket:   func(string) (bucket.Entry, error) { return bucket.Entry{Created: policy}, nil },
			}, nil)
			defer c.Close()
			for seed := range uint64(2000) {
				k := kv.Key{Bucket: fmt.Sprint("seed-", seed), Name: "k"}
				record := drawRecord(rand.New(rand.NewPCG(seed, 0)), policy, now)
				if err := r.put(message.StoreRequest{Key: k}, record); err != nil {
					t.Fatal(err)
				}
				if err := r.compareReaders(c, k, record, policy, now); err != nil {
					t.Fatalf("seed %d: %v\nsiblings: %+v", seed, err, record.Live)
				}
			}
		})
	}
}

// compareReaders checks all other readers against a read of k, which is the only key of its bucket.
func (r *testReplica) compareReaders(c *coordinator.Coordinator, k kv.Key, record kv.Record, policy bucket.Policy, now time.Time) error {
	ctx := r.tb.Context()
	req := message.ListRequest{
		Fence: r.fence(), Bucket: k.Bucket, N: 1, Limit: 1, At: kv.Instant(now.UnixMilli()), LastWriteWins: policy == bucket.LWW,
	}
	read, readErr := c.Get(ctx, coordinator.Get{Key: k})
	query, queryErr := c.Query(ctx, coordinator.Query{Key: k})
	listing, listErr := r.Names(req)
	count, _, countErr := r.CountKeys(ctx, req, func() error { return nil })
	if err := errors.Join(readErr, queryErr, listErr, countErr); err != nil {
		return err
	}
	manifest := backup.Manifest{Time: now, Buckets: []json.RawMessage{fmt.Appendf(nil, `{"bucket":%q,"policy":%q}`, k.Bucket, policy)}}
	inBackup := manifest.TakeCensus([]backup.Entry{{Key: k, Outline: backup.NewOutline(k, record)}}).Has(k)

	want := len(read.Values)
	queryAgrees := slices.ContainsFunc(read.Values, func(v coordinator.Value) bool { return bytes.Equal(v.Data, query.Own.Data) })
	if !query.Own.Exists {
		// These values have the TTL of release 0.8, whose remaining siblings a query may overlook: see "Expiry" in docs/reference/http.md.
		hasExpired := func(v kv.Version) bool { return v.Value.Kind == kv.KindValue && v.Value.Expired(now) }
		queryAgrees = want == 0 || (policy == bucket.Siblings && slices.ContainsFunc(record.Live, hasExpired))
	}
	if !queryAgrees || listing.Names[0].Values != want || count != min(want, 1) || inBackup != (want > 0) {
		return fmt.Errorf("read: %d values, query: %q, listing: %d values, count: %d, in the backup: %v",
			want, query.Own.Data, listing.Names[0].Values, count, inBackup)
	}
	return nil
}

// drawRecord returns the merged result of random writes at three replicas, shortly before now.
func drawRecord(random *rand.Rand, policy bucket.Policy, now time.Time) kv.Record {
	var replicas [3]kv.Record
	ttls := [...]int64{0, 10, 25, 40, 1000} // in milliseconds
	for step := 1 + random.Int64N(6); step > 0; step-- {
		i, at := random.IntN(len(replicas)), now.UnixMilli()-10*step
		by := kv.Author{
			N: 1, Stamp: kv.Instant(at), Session: 1, Siblings: policy == bucket.Siblings,
			Mint: func() vclock.Actor { return vclock.Actor(i + 1) },
		}
		// Drawing the same write twice makes a retry, whose TTL starts anew.
		write, end := random.IntN(len(ttls)), int64(0)
		if ttls[write] != 0 {
			end = at + ttls[write]
		}
		r := replicas[i]
		if random.IntN(3) == 0 {
			r = r.Merge(replicas[random.IntN(len(replicas))])
		}
		switch random.IntN(8) {
		case 0:
			r, _, _ = r.Add(kv.Number{Whole: 1}, by) // adds nothing to text
		case 1:
			r, _ = r.Expire(end, by)
		case 2:
			r, _ = r.Put(kv.Sibling{Kind: kv.KindTombstone, N: 1, Stamp: by.Stamp, Checksum: kv.Checksum(nil)}, r.Clock, 1, by.Mint, time.Time{})
		default:
			s := kv.ValueOf([]byte([...]string{"10", "20", "30", "text", "more text"}[write]))
			s.N, s.Stamp, s.Expires, s.WriteID = 1, by.Stamp, end, kv.WriteID{byte(write + 1)}
			r, _ = r.Put(s, nil, 1, by.Mint, time.Time{})
		}
		replicas[i] = r
	}
	return replicas[0].Merge(replicas[1]).Merge(replicas[2])
}

// soleMember is a cluster of one node, which serves only reads.
type soleMember struct {
	message.Cluster
	message.Replicas

	r *testReplica
}

func (m soleMember) View() ring.View { return m.r.view }

func (m soleMember) Fetch(_ context.Context, _ kv.NodeID, req message.FetchRequest, done func(message.FetchReply, error)) {
	done(m.r.Fetch(req)) //nolint:contextcheck // a local read takes no context
}
