package node

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/api/schema"
)

// diagnoseNode returns the doctor's findings about one node.
func diagnoseNode(t *testing.T, n *Node) string {
	t.Helper()
	var state doctor.State
	var report schema.RepairState
	for path, into := range map[string]any{"/v1/cluster": &state.Cluster, "/v1/repairs": &report} {
		if err := json.Unmarshal([]byte(doRequest(t, http.MethodGet, n.AdminURL()+path, nil, nil).body), into); err != nil {
			t.Fatal(err)
		}
	}
	state.Repairs = map[string]schema.RepairState{n.cfg.Name: report}
	return fmt.Sprint(doctor.Examine(state, time.Now()))
}

func TestLastingErrorReachesDoctor(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	// A link to itself makes a file unreadable even for root, but does not show that it is lost.
	marker := filepath.Join(n.cfg.Dir, "STARLING")
	if err := cmp.Or(os.Link(marker, marker+".kept"), os.Symlink(marker, marker+".loop"), os.Rename(marker+".loop", marker)); err != nil {
		t.Fatal(err)
	}
	isReported := func() bool { return strings.Contains(diagnoseNode(t, n), "unable to check that its files exist") }
	waitFor(t, "the failure to last", func() bool { return len(n.listFailingJobs()) > 0 })
	metrics := doRequest(t, http.MethodGet, n.AdminURL()+"/metrics", nil, nil).body
	if !isReported() || !strings.Contains(metrics, `starling_background_failing{name="file_presence"} 1`) {
		t.Errorf("the metric or the finding is missing: %s", diagnoseNode(t, n))
	}
	if err := os.Rename(marker+".kept", marker); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the finding to clear", func() bool { return !isReported() })
}
