package watch

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/base/fairshare"
)

func TestWatchedBucketsYieldToAnotherUser(t *testing.T) {
	withHub(t, func(ctx context.Context, _ *cluster, w *Hub) {
		refused := make(chan int, 2*maxFeeds)
		follow := func(user fairshare.User, bucket int) {
			go func() {
				q := Query{Bucket: strconv.Itoa(bucket), Now: true, User: user}
				if errors.Is(w.Follow(ctx, q, Cursor{}, func([]*Event, Cursor) error { return nil }), errTooManyFeeds) {
					refused <- bucket
				}
			}()
			synctest.Wait()
		}
		for bucket := range maxFeeds + 1 {
			follow(1, bucket)
		}
		if len(refused) != 1 || <-refused != maxFeeds {
			t.Fatal("a lone user must get all feeds, and no more")
		}
		follow(2, maxFeeds-1)
		follow(2, maxFeeds+1)
		if len(refused) != 1 || <-refused != maxFeeds-2 {
			t.Error("the newest feed that only the largest user watches must yield")
		}
		if time.Sleep(2 * memberCheckInterval); w.places.Used() != maxFeeds {
			t.Errorf("%d feeds are running", w.places.Used())
		}
	})
}
