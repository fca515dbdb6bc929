package backupcmd

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestRestoreOmitsARefusedHomeZone(t *testing.T) {
	var created atomic.Pointer[schema.Bucket]
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/cluster" {
			self := schema.Node{Name: "n1", Member: true, AdminAddr: r.Host}
			layout := schema.Layout{Partitions: [][]string{{"n1"}}}
			_ = json.NewEncoder(w).Encode(schema.Cluster{Node: "n1", Nodes: []schema.Node{self}, Layout: &layout})
			return
		}
		var b schema.Bucket
		if err := json.NewDecoder(r.Body).Decode(&b); err != nil || b.HomeZone != "" {
			http.Error(w, `{"code":"refused","message":"no member is in that zone"}`, http.StatusConflict)
			return
		}
		created.Store(&b)
		_ = json.NewEncoder(w).Encode(b)
	}))
	defer server.Close()
	var notes strings.Builder
	saved := schema.Bucket{Bucket: "jobs", HomeZone: "east", ReapAfter: "5m"}
	target, err := Connect(t.Context(), base.ClusterFlags{Endpoint: []base.NodeURL{base.NodeURL(server.URL)}})
	if err != nil {
		t.Fatal(err)
	}
	err = target.createBucket(t.Context(), saved, &notes)
	if err != nil || created.Load().ReapAfter != "5m" || !strings.Contains(notes.String(), "without home_zone=east") {
		t.Errorf("created %+v, %v, with the notes %q", created.Load(), err, notes.String())
	}
}
