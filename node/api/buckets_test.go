package api

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

// fakeBuckets implements [admin.Buckets] for a single node.
type fakeBuckets struct {
	table      bucket.Table
	unheard    []string
	refused    error
	concurrent *bucket.Change // a change that another node makes at the same time as each Put
}

func (b *fakeBuckets) Table() bucket.Table { return b.table }

func (b *fakeBuckets) Put(_ context.Context, name string, c bucket.Change) ([]string, error) {
	if b.refused != nil {
		return nil, b.refused
	}
	var other bucket.Table
	var err error
	if b.concurrent != nil {
		if other, err = other.Put(name, *b.concurrent, 1, epoch); err != nil {
			return nil, err
		}
	}
	c.DefaultN = 3
	b.table, err = b.table.Put(name, c, 2, epoch)
	b.table = b.table.Merge(other)
	return b.unheard, err
}

func (b *fakeBuckets) Pending(bucket.Entry) []string { return []string{"n1"} }

func (b *fakeBuckets) Delete(_ context.Context, name string, keepKeys bool) (_ []string, err error) {
	if e, known := b.table.Get(name); known && !e.Deleted && !keepKeys {
		return nil, fmt.Errorf("%w: it holds keys", bucket.ErrRefused)
	}
	b.table, err = b.table.Delete(name, 3, 2, epoch)
	return b.unheard, err
}

// tableWithBucket returns a bucket table with one bucket.
func tableWithBucket(tb testing.TB, name string, c bucket.Change) bucket.Table {
	tb.Helper()
	table, err := bucket.Table{}.Put(name, c, 1, epoch)
	if err != nil {
		tb.Fatal(err)
	}
	return table
}

func withBuckets(b *fakeBuckets) func(*Options) { return func(o *Options) { o.Buckets = b } }

func TestBuckets(t *testing.T) {
	known := &fakeBuckets{unheard: []string{"n3"}}
	n := startServer(t, new(fakeKV), withBuckets(known))
	var log strings.Builder
	for _, c := range [][3]string{
		{"GET", "/buckets"},
		{"GET", "/buckets/carts"},
		{"PUT", "/buckets/carts", `{"n": 5, "w": 3, "r": "quorum", "ttl": "36h", "max_value": 1024, "max_siblings": 5}`},
		{"GET", "/buckets/carts"},
		{"PUT", "/buckets/locks", `{"policy": "lww", "r": "one"}`},
		{"PUT", "/buckets/locks", `{"bucket": "locks", "policy": "lww", "strict": true, "ttl": 60}`},
		{"PUT", "/buckets/locks", `{"policy": "siblings"}`},
		{"PUT", "/buckets/plain", ""},
		{"GET", "/buckets"},
		{"DELETE", "/buckets/carts"},
		{"DELETE", "/buckets/carts?keep_keys=true"},
		{"DELETE", "/buckets/carts"},
		{"PUT", "/buckets/carts", `{"size": 5}`},
		{"PUT", "/buckets/carts", `{"n": 5} {"n": 6}`},
		{"PUT", "/buckets/carts", `{"bucket": "locks"}`},
		{"PUT", "/buckets/carts", `{"policy": "latest"}`},
		{"PUT", "/buckets/carts", `{"ttl": "soon"}`},
		{"PUT", "/buckets/carts", `{"w": 4}`},
		{"PUT", "/buckets/carts", `{"max_value": 5000000}`},
		{"PUT", "/buckets/carts?n=5", ""},
		{"PUT", "/buckets/carts/ann", ""},
		{"PUT", "/buckets/a%20b", ""},
		{"POST", "/buckets/carts", ""},
		{"PUT", "/buckets/jobs", `{"home": true, "home_zone": "east", "replicas_only": true, "reap_after": 600}`},
		{"PUT", "/buckets/jobs", `{"reap_after": "-5m"}`},
		{"PUT", "/buckets/jobs", `{"reap_after": 0}`},
		{"PUT", "/buckets/jobs", ""},
	} {
		a := n.do(c[0], c[1], c[2])
		_, _ = fmt.Fprintf(&log, "%s %s %s\n%d %s\n", c[0], c[1], c[2], a.status, a.body)
	}
	checkGolden(t, "buckets.txt", log.String())
}

func TestBucketCreatedTwice(t *testing.T) {
	known := &fakeBuckets{concurrent: &bucket.Change{Policy: bucket.LWW}}
	n := startServer(t, new(fakeKV), withBuckets(known))
	a := n.do("PUT", "/buckets/carts", `{"policy": "siblings"}`)
	if a.status != 409 || !strings.Contains(a.body, "policy=lww") || !strings.Contains(a.body, `"unknown"`) {
		t.Errorf("%+v", a)
	}
	known.refused = fmt.Errorf("%w: upgrade n2 first", bucket.ErrRefused)
	if a := n.do("PUT", "/buckets/carts", ""); a.status != 409 || !strings.Contains(a.body, "upgrade n2 first") {
		t.Errorf("%+v", a)
	}
	known.refused = errBroken
	if a := n.do("PUT", "/buckets/carts", ""); a.status != 500 || !strings.Contains(a.body, `"unknown"`) {
		t.Errorf("%+v", a)
	}
}

// In a last-write-wins bucket, a delete needs no context.
func TestDeleteInLastWriteWinsBucket(t *testing.T) {
	n := startServer(t, new(fakeKV), withBuckets(&fakeBuckets{table: tableWithBucket(t, "locks", bucket.Change{Policy: bucket.LWW})}))
	for target, want := range map[string]int{"/kv/locks/job": 204, "/kv/carts/ann": 428} {
		if a := n.do("DELETE", target, ""); a.status != want {
			t.Errorf("%s: %+v", target, a)
		}
	}
}

func TestBatchRefusesToIgnoreNever(t *testing.T) {
	var change bucket.Change
	change.TTL = time.Minute
	n := startServer(t, new(fakeKV), withBuckets(&fakeBuckets{table: tableWithBucket(t, "sessions", change)}))
	for name, want := range map[string]string{"sessions": `"status":400`, "carts": `"status":204`} {
		if a := n.do("POST", "/batch", `{"requests": [{"put": "`+name+`/ann", "value": "x", "ttl": "never"}]}`); !strings.Contains(a.body, want) {
			t.Errorf("bucket %s: got %s, want %s", name, a.body, want)
		}
	}
}
