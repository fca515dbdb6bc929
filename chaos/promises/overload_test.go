//go:build e2e

package promises

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestOverload runs the command "starling bench overload". The -size flag sets the length of each load phase
// in seconds.
func TestOverload(t *testing.T) {
	file := filepath.Join(t.TempDir(), "overload.json")
	out, failure := exec.Command(clustertest.Binary, "bench", "overload", fmt.Sprintf("--duration=%ds", *size), "--json="+file,
		"--port-base=32100", "--dir="+t.TempDir()).CombinedOutput()
	t.Logf("%s", out)
	var r struct {
		Goodput  float64 `json:"goodput_over_peak"`
		P99      float64 `json:"p99_over_normal"`
		Overload struct {
			AfterEnd struct {
				Requests int `json:"requests"`
			} `json:"after_end"`
		} `json:"overload"`
		Recovered struct {
			Seconds float64 `json:"seconds"`
			OK      bool    `json:"ok"`
		} `json:"recovered"`
	}
	text, err := os.ReadFile(file)
	if failure != nil || err != nil || json.Unmarshal(text, &r) != nil {
		t.Fatalf("broken: the measurement has failed: %v, %v", failure, err)
	}
	recovery := fmt.Sprintf("not recovered within %.1f s", r.Recovered.Seconds)
	if r.Recovered.OK {
		recovery = fmt.Sprintf("recovered after %.1f s", r.Recovered.Seconds)
	}
	t.Logf("figure: goodput %.0f%% of the peak, p99 %.1f times the normal, %s, %d requests left out that succeeded after the overload",
		100*r.Goodput, r.P99, recovery, r.Overload.AfterEnd.Requests)
	checkGoalf(t, r.Goodput >= 0.9, "goodput fell to %.0f%%", 100*r.Goodput)
	checkGoalf(t, r.P99 <= 5, "p99 rose %.1f times", r.P99)
	checkGoalf(t, r.Recovered.OK && r.Recovered.Seconds <= 2, "%s", recovery)
}
