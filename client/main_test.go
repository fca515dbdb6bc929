package client_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/client/clienttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(withCluster{m}) }

// withCluster starts an in-memory cluster, points the examples' variable nodes at it, and runs the tests.
type withCluster struct{ *testing.M }

// Run starts the cluster and runs the tests.
func (w withCluster) Run() int {
	cluster := clienttest.Start()
	defer cluster.Close()
	nodes = []string{cluster.URL}
	return w.M.Run()
}
