//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// A bucket that is filled at full speed stops within ten seconds, and no request to another bucket fails meanwhile.
func TestQuotaStopsFlood(t *testing.T) {
	s := clustertest.New(t, founders, founders)
	nodes := s.StartFounders()
	w := &rawClient{t: t, nodes: s.Endpoints(), http: &http.Client{Timeout: 10 * time.Second}}
	clustertest.Await(t, "the quota is set", func() bool {
		_, err := s.CLI(w.nodes[0], "bucket", "set", "flood", "--quota", strconv.Itoa(floodQuota))
		return err == nil
	})
	w.floodBucket()
	for _, c := range [][2]string{{"bucket", " of 16 MiB ("}, {"doctor", "bucket flood has reached its quota"}} {
		if out, _ := s.CLI(w.nodes[0], c[0]); !strings.Contains(out, c[1]) {
			t.Errorf("starling %s lacks %q:\n%s", c[0], c[1], out)
		}
	}
	nodes[2].Kill()
	clustertest.StartAll(nodes[2])
	put := func() reply { return w.send(t.Context(), w.nodes[2], http.MethodPut, "/kv/flood/last", "v", "") }
	if r := put(); r.status != http.StatusInsufficientStorage {
		t.Errorf("after a restart: %d %s", r.status, r.body)
	}
	nodes[0].Kill()
	s.MustCLI(w.nodes[1], "delete", "flood", "--prefix", "k", "--yes")
	t.Logf("with a node down, deleting lifted the quota after %v", clustertest.Await(t, "a write succeeds", func() bool { return put().ok() }))
}

const floodQuota = 16 << 20

// floodBucket writes through all nodes until each refuses for the quota, and meanwhile writes to another bucket.
func (w *rawClient) floodBucket() {
	const writers, refusals = 6, 50
	t, value := w.t, strings.Repeat("x", 16<<10)
	var stored, ended atomic.Int64
	var reached atomic.Pointer[time.Time]
	isLate := func() bool { at := reached.Load(); return at != nil && time.Since(*at) > 10*time.Second }
	for writer := range writers {
		w.clients.Go(func() {
			defer ended.Add(1)
			for i, refused := 0, 0; refused < refusals && !isLate() && !t.Failed(); i++ {
				r := w.send(t.Context(), w.nodes[writer%founders], http.MethodPut, fmt.Sprintf("/kv/flood/k%d-%d", writer, i), value, "")
				if r.status == http.StatusInsufficientStorage {
					refused++
				} else if refused = 0; r.ok() && stored.Add(int64(len(value))) >= floodQuota*99/100 {
					reached.CompareAndSwap(nil, new(time.Now()))
				}
			}
		})
	}
	var took []time.Duration
	for i := 0; i == 0 || ended.Load() < writers; i++ {
		begun := time.Now()
		if r := w.send(t.Context(), w.nodes[i%founders], http.MethodPut, fmt.Sprint("/kv/neighbor/", i), "v", ""); !r.ok() {
			t.Errorf("the other bucket: %d %s", r.status, r.body)
		}
		took = append(took, time.Since(begun))
		pause(t, 10*time.Millisecond)
	}
	if w.clients.Wait(); reached.Load() == nil || isLate() {
		t.Fatalf("the bucket took %d bytes, with a quota of %d", stored.Load(), floodQuota)
	}
	slices.Sort(took)
	t.Logf("stopped %v after the quota, at %d%% of it; %d writes to another bucket had a p99 of %v",
		time.Since(*reached.Load()), 100*stored.Load()/floodQuota, len(took), took[len(took)*99/100])
}
