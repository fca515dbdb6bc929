package cluster

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// callRecorder is a fake cluster with one partition. It records which replicas were called.
type callRecorder struct {
	*Client

	mu    sync.Mutex
	names []string
}

func (a *callRecorder) persist(t *testing.T, response func(name string, time int) error) error {
	t.Helper()
	call := func(_ context.Context, o Member, _ []int) error {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.names = append(a.names, o.Name)
		return response(o.Name, len(a.names))
	}
	return callOwnersWithRetry(t.Context(), a.router, []int{0}, func(p int) int { return p }, 1, call)
}

var errRefused = &NoResponseError{errors.New("connection refused")}

func TestFailoverToNextOwner(t *testing.T) {
	for _, dead := range []error{errRefused, &kv.Error{Code: schema.CodeUnreached}} {
		synctest.Test(t, func(t *testing.T) {
			a := callRecorder{Client: newTestCluster([]string{"n1", "n2"}, "", "n1", "n2")}
			err := a.persist(t, func(name string, _ int) error {
				if name == "n1" {
					return dead
				}
				return nil
			})
			if err != nil || !slices.Equal(a.names, []string{"n1", "n2"}) {
				t.Errorf("%v, %v", a.names, err)
			}
		})
	}
}

// When a node reports that it cannot serve a partition, the router must fetch the current ring layout and use
// the new replica.
func TestRetryUsesNewLayout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := callRecorder{Client: newTestCluster([]string{"n1"}, "", "n1")}
		a.testNetwork().fetchState = func(schema.Cluster) (schema.Cluster, error) {
			if len(a.names) < 3 {
				return schema.Cluster{}, errRefused
			}
			return schema.Cluster{Layout: &schema.Layout{Partitions: [][]string{{"n2"}}}, Nodes: []schema.Node{{Name: "n2", Member: true}}}, nil
		}
		err := a.persist(t, func(_ string, time int) error {
			if time < 4 {
				return &kv.Error{Code: kv.CodeNotReady}
			}
			return nil
		})
		if !isNoResponse(err) || !slices.Equal(a.names, []string{"n1", "n1", "n1"}) {
			t.Errorf("%v, %v: want a failure, because n2 has no admin address", a.names, err)
		}
	})
}

func TestPermanentErrorStopsRetries(t *testing.T) {
	a := callRecorder{Client: newTestCluster([]string{"n1", "n2"}, "", "n1", "n2")}
	if err := a.persist(t, func(string, int) error { return &kv.Error{Code: kv.CodeNoAccess} }); err == nil || len(a.names) != 1 {
		t.Errorf("%v, %v", a.names, err)
	}
}
