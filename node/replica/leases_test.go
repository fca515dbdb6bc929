package replica

import (
	"errors"
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/node/storage"
)

// A restarted node does not know which leases it granted, so at first it grants none.
func TestLeasesAfterARestart(t *testing.T) {
	r := newTestReplica(t, storage.Options{})
	ask := func(holder uint64) error {
		return r.Lease(message.LeaseRequest{Fence: r.fence(), Key: key, ID: holder, Holder: holder})
	}
	if err := ask(1); err != nil {
		t.Errorf("at the first start: %v", err)
	}
	if err := ask(2); !errors.Is(err, message.ErrLeased) {
		t.Errorf("while another node has it: %v", err)
	}
	r.open(storage.Options{})
	if err := ask(2); !errors.Is(err, message.ErrLeased) {
		t.Errorf("after a restart: %v", err)
	}
}
