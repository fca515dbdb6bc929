package cluster

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestFollowerRefusesAReplacedCluster(t *testing.T) {
	responses := map[string]any{
		"/cluster": schema.Cluster{ID: "new"},
		"/backup/look": schema.BackupTrees{
			HashVersion: merkle.HashVersion, Partitions: []schema.PartitionTree{{Tree: merkle.AppendTree(nil, new(merkle.Tree))}},
		},
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = json.NewEncoder(w).Encode(responses[r.URL.Path])
	}))
	defer server.Close()
	for id, want := range map[string]error{"new": nil, "old": errReplaced} {
		s := changeSource{Client: newTestCluster([]string{"n1"}, server.URL, "n1")}
		s.cluster.ID = id
		summaries, release, err := s.TrySnapshot(t.Context(), []int{0})
		if release(); !errors.Is(err, want) || (len(summaries) > 0) != (want == nil) {
			t.Errorf("%s: %d snapshots, %v", id, len(summaries), err)
		}
		if _, err := s.FetchCatalog(t.Context()); !errors.Is(err, want) {
			t.Errorf("%s: the catalog: %v", id, err)
		}
	}
}
