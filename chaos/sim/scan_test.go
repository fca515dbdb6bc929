package sim

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/scan"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

const (
	scannedKeys   = 240
	scanRoundTrip = 80 * time.Millisecond
)

// A scan returns what a read of each key returns, whether or not it takes the values from the listing. Its round trips do not
// grow with the keys.
func TestScanEqualsReads(t *testing.T) {
	for name, change := range map[string]bucket.Change{
		"siblings": {Policy: bucket.Siblings}, "lww": {Policy: bucket.LWW}, "homes": {Home: true},
	} {
		t.Run(name, func(t *testing.T) {
			playSweepScene(t, scanRoundTrip, func(s sweepScene) {
				s.runStep("create the bucket", func(ctx context.Context) error {
					_, err := s.holder.process.PutBucket(ctx, s.key.Bucket, change)
					return err
				})
				s.w.wait(3 * smallNCheckTime)
				s.writeScannedKeys(change.Home)
				s.checkScan()
			})
		})
	}
}

func (s sweepScene) forEachScannedKey(step string, do func(ctx context.Context, i int, key kv.Key) error) {
	s.t.Helper()
	s.runStep(step, func(ctx context.Context) error {
		var all errgroup.Group
		for i := range scannedKeys {
			all.Go(func() error { return do(ctx, i, kv.Key{Bucket: s.key.Bucket, Name: fmt.Sprintf("%03d", i)}) })
		}
		return all.Wait()
	})
}

// writeScannedKeys writes every key once, and some again. Without homes, the node that scans misses the second writes.
func (s sweepScene) writeScannedKeys(hasHomes bool) {
	c := s.others[0].process.Coordinator()
	s.forEachScannedKey("write", func(ctx context.Context, i int, key kv.Key) error {
		_, err := c.Put(ctx, coordinator.Put{
			Key: key, Value: make([]byte, []int{0, 10, kv.InlineLimit, kv.InlineLimit + 1}[i%4]), TTL: time.Duration(i%5) * time.Hour,
			ContentType: "a/b", Meta: []kv.Meta{{Name: "index", Value: key.Name}},
		})
		return err
	})
	s.w.wait(time.Second)
	if !hasHomes {
		heal := s.cutOffHolder()
		defer heal()
	}
	s.forEachScannedKey("write again", func(ctx context.Context, i int, key kv.Key) (err error) {
		put := coordinator.Put{Key: key, Value: []byte("second"), Overwrite: i%7 == 0}
		if i < scannedKeys/2 {
			_, err = c.Put(ctx, put)
		}
		return err
	})
}

type unlimitedMemory struct{}

func (unlimitedMemory) Reserve(int) error { return nil }

type scannedKey struct {
	got      coordinator.GetResult
	isListed bool
}

func (s sweepScene) checkScan() {
	c, page := s.holder.process.Coordinator(), scan.Page[scannedKey]{}
	s.runStep("scan", func(ctx context.Context) (err error) {
		begun, request := time.Now(), scan.Request{
			List:   coordinator.List{Bucket: s.key.Bucket, Detail: coordinator.DetailValues, Sweep: new(coordinator.Sweep)},
			Memory: unlimitedMemory{}, TakeRate: func(n int) int { return n },
		}
		page, err = scan.Read(ctx, c, request, func(ctx context.Context, k *scan.Key) (scannedKey, error) {
			got, err := k.Get(ctx)
			return scannedKey{got, k.Read != nil}, err
		})
		if took := time.Since(begun); took > scannedKeys/10*scanRoundTrip {
			s.t.Errorf("the scan took %d round trips", took/scanRoundTrip)
		}
		return err
	})
	if len(page.Keys) != scannedKeys {
		s.t.Fatalf("the page has %d of %d keys", len(page.Keys), scannedKeys)
	}
	if !slices.ContainsFunc(page.Keys, func(k scannedKey) bool { return k.isListed }) {
		s.t.Error("no value came from the listing")
	}
	s.forEachScannedKey("read", func(ctx context.Context, i int, key kv.Key) error {
		want, err := c.Get(ctx, coordinator.Get{Key: key, Options: coordinator.Options{AnyN: true}})
		got := page.Keys[i].got
		got.StaleReplicas, got.Token.Attempts = want.StaleReplicas, want.Token.Attempts // read repair has run in between
		if err == nil && !reflect.DeepEqual(got, want) {
			return fmt.Errorf("key %s: the scan returned %.300s, and a read %.300s", key.Name, fmt.Sprint(got), fmt.Sprint(want))
		}
		return err
	})
}
