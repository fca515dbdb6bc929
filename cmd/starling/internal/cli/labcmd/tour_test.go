package labcmd

import (
	"context"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// In this cluster, every command succeeds and all replicas have the value, but no mechanism ever acts.
func TestExperimentsFailWithoutTheirMechanism(t *testing.T) {
	execute := func(_ context.Context, args []string) ([]byte, error) {
		if slices.Contains(args, "json") {
			return []byte(`{"preference":[{"node":"n1"},{"node":"n2"},{"node":"n3"},{"node":"n4"},{"node":"n5"}]}`), nil
		}
		return []byte("bread\nrice\ntea\n" + strings.Join([]string{"n1", "n2", "n3", "n4", "n5", ""}, " replica up to date value\n") +
			"n3 replica behind\n"), nil
	}
	for _, e := range experiments {
		synctest.Test(t, func(t *testing.T) {
			run := newTour(t.Context(), io.Discard, execute)
			defer run.close()
			err := run.runExperiments(func(int) tourCluster { return tourCluster{devcluster.Plan{Nodes: tourNodes}} }, []experiment{e})
			if err == nil || !strings.Contains(err.Error(), e.title) || strings.Contains(err.Error(), "tour/health") {
				t.Errorf("%s: got %v, want a failure of the experiment itself", e.title, err)
			}
		})
	}
}
