package admin

import (
	"context"
	"fmt"
	"strconv"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/diagnostics/repairlog"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Repairs reports on the mechanisms that keep this node's replicas in sync, starts anti-entropy on demand,
// and restores or discards quarantined records.
type Repairs interface {
	// Repairs returns the state of all repair mechanisms on this node.
	Repairs() schema.RepairState
	// RecentRepairs returns the entries of this node's repair log.
	RecentRepairs() (repairs, idle []repairlog.Entry)
	// Repair starts anti-entropy for the given scope in the background. If it cannot start, it returns a
	// [kv.Error] with the reason.
	Repair(s RepairScope) error
	// AcknowledgeLoss durably clears this node's alarm about partitions whose data was lost on all replicas.
	AcknowledgeLoss() error
	// ConfirmStart overrides the startup check until the node stops. Normally, a starting node serves no
	// requests until enough members have confirmed that its disk was not rolled back. An operator calls
	// ConfirmStart when too many members are down for that.
	ConfirmStart() error
	// Quarantine lists a page of quarantined records. Restore and Discard resolve the record with the given
	// key and hash. Package quarantine has the details.
	Quarantine(ctx context.Context, after kv.Slot, limit int) (page []quarantine.Entry, more bool, err error)
	Restore(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)
	Discard(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)
}

// RepairScope restricts a repair. The zero value repairs all of the node's data.
type RepairScope struct {
	Bucket    string // only this bucket; empty for all
	Partition *int   // only this partition; nil for all
	Node      string // run anti-entropy only with this node; empty for all
}

// getRepairs responds with this node's repair state.
func (s *Service) getRepairs(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Repairs.Repairs())
	return nil
}

var knownRepairParams = []parse.Param[RepairScope]{
	{Name: "bucket", Set: func(p *RepairScope, v string) error {
		p.Bucket = v
		return kv.Key{Bucket: v, Name: "any"}.Validate()
	}},
	{Name: paramPartition, Set: func(p *RepairScope, v string) error {
		partition, err := strconv.Atoi(v)
		if err != nil || partition < 0 {
			return fmt.Errorf("%q: use a partition number, as shown by starling status --key", v)
		}
		p.Partition = &partition
		return nil
	}},
	{Name: "node", Set: func(p *RepairScope, v string) error {
		p.Node = v
		return nil
	}},
}

// startRepair starts a repair, and responds with 202 and the repair state. Clients follow the progress by
// polling /repairs.
func (s *Service) startRepair(x *httpd.Exchange) error {
	scope, err := parse.Query(x.Query, knownRepairParams)
	if err != nil {
		return err
	}
	if err := s.Repairs.Repair(scope); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusAccepted, s.Repairs.Repairs())
	return nil
}

// acknowledgeLoss clears this node's alarm about partitions whose data was lost on all replicas, and responds
// with the node's repair state.
func (s *Service) acknowledgeLoss(x *httpd.Exchange) error {
	return s.applyDecision(x, s.Repairs.AcknowledgeLoss)
}

// confirmStart lets this node serve requests although too few members are up to confirm that its disk was not
// rolled back. It responds with the node's repair state, which may take a moment to show the effect.
func (s *Service) confirmStart(x *httpd.Exchange) error {
	return s.applyDecision(x, s.Repairs.ConfirmStart)
}

// applyDecision carries out an operator's decision, such as acknowledging a data loss, by calling apply. It
// rejects any query parameters, and responds with the node's repair state.
func (s *Service) applyDecision(x *httpd.Exchange, apply func() error) error {
	if _, err := parse.Query(x.Query, []parse.Param[struct{}](nil)); err != nil {
		return err
	}
	if err := apply(); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Repairs.Repairs())
	return nil
}
