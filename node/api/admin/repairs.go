package admin

import (
	"context"
	"fmt"
	"strconv"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Repairs shows what keeps this node's replicas like those of others, has them
// compared at once, and restores or discards what is in quarantine.
type Repairs interface {
	// Repairs returns the state of all repairs of this node.
	Repairs() schema.RepairState
	// Repair begins to compare what the selection names with all other owners. It
	// returns at once; a [kv.Error] says why it was not begun.
	Repair(s Selection) error
	// AcknowledgeLoss durably clears this node's report of lost partitions.
	AcknowledgeLoss() error
	// ConfirmStart lets this node take part until it stops, although too few members are up to
	// confirm that its disk was not rolled back.
	ConfirmStart() error
	// Quarantine, Restore and Discard are the methods of [quarantine.Quarantine].
	Quarantine(ctx context.Context, after kv.Slot, limit int) (page []quarantine.Entry, more bool, err error)
	Restore(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)
	Discard(ctx context.Context, key kv.Key, hash string) (quarantine.Outcome, error)
}

// Selection is what is to be repaired; the zero Selection is all of the node.
type Selection struct {
	Bucket    string // one bucket, empty: all
	Partition *int   // one partition, nil: all
	Node      string // with one other node, empty: with all
}

// getRepairs answers with the state of all repairs.
func (s *Service) getRepairs(x *httpd.Exchange) error {
	x.RespondJSON(fasthttp.StatusOK, s.Repairs.Repairs())
	return nil
}

var knownRepairParams = []parse.Param[Selection]{
	{Name: "bucket", Set: func(p *Selection, v string) error {
		p.Bucket = v
		return kv.Key{Bucket: v, Name: "any"}.Validate()
	}},
	{Name: paramPartition, Set: func(p *Selection, v string) error {
		partition, err := strconv.Atoi(v)
		if err != nil || partition < 0 {
			return fmt.Errorf("%q: use the number of a partition, as status --key shows it", v)
		}
		p.Partition = &partition
		return nil
	}},
	{Name: "node", Set: func(p *Selection, v string) error {
		p.Node = v
		return nil
	}},
}

// startRepair begins a repair and answers with the state, from which progress can be
// read by asking again.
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

// acknowledgeLoss ends this node's report of lost partitions, and responds with the node's state.
func (s *Service) acknowledgeLoss(x *httpd.Exchange) error {
	return s.applyDecision(x, s.Repairs.AcknowledgeLoss)
}

// confirmStart lets this node take part without the confirmation of the members that are down, and
// responds with the node's state. The node may need a moment before it reports that it takes part.
func (s *Service) confirmStart(x *httpd.Exchange) error {
	return s.applyDecision(x, s.Repairs.ConfirmStart)
}

// applyDecision applies an operator's decision, which has no parameters.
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
