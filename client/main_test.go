package client_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/client/clienttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(withCluster{m}) }

// withCluster runs the tests against an in-memory cluster. It stores the cluster's URL in the `nodes`
// variable, which the examples use.
type withCluster struct{ *testing.M }

// Run starts the cluster and runs the tests.
func (w withCluster) Run() int {
	cluster := clienttest.Start()
	defer cluster.Close()
	nodes = []string{cluster.URL}
	return w.M.Run()
}
