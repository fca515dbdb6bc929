package cluster

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/schema"
)

// leasingTransport fakes a node with one snapshot.
type leasingTransport struct{ expiry atomic.Pointer[time.Time] }

func (l *leasingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Path == "/backup/look" || (r.URL.Path == "/backup/release" && l.hasSnapshot()) {
		lease, _ := time.ParseDuration(r.URL.Query().Get("lease"))
		l.expiry.Store(new(time.Now().Add(lease)))
	}
	w, look := httptest.NewRecorder(), schema.PartitionTree{Snapshot: 1, Tree: merkle.AppendTree(nil, new(merkle.Tree))}
	err := json.NewEncoder(w).Encode(schema.BackupTrees{HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{look}})
	return w.Result(), err
}

func (l *leasingTransport) hasSnapshot() bool { return time.Now().Before(*l.expiry.Load()) }

func TestFollowerRenewsLeasesUntilRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node leasingTransport
		s := newTestCluster([]string{"n1"}, "http://n1:1", "n1")
		s.testNetwork().client.Transport = &node
		_, release, err := changeSource{Client: s}.TrySnapshot(t.Context(), []int{0})
		if time.Sleep(10 * snapshotLease); err != nil || !node.hasSnapshot() {
			t.Errorf("the snapshot has not outlasted a slow upload: %v", err)
		}
		if release(); node.hasSnapshot() {
			t.Error("the snapshot was not released")
		}
	})
}
