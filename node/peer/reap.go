package peer

import (
	"context"

	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// ReapRounds serves the two phases of a round of tombstone garbage collection: confirming the tombstones, and
// removing them.
type ReapRounds interface {
	Confirm(ctx context.Context, req reap.Request) (reap.Reply, error)
	Apply(ctx context.Context, req reap.Request) (reap.Reply, error)
	ConfirmAll(ctx context.Context, requests reap.Requests) (reap.Replies, error)
	ApplyAll(ctx context.Context, requests reap.Requests) (reap.Replies, error)
}

// Pledges serves the requests by which members exchange and withdraw their pledges, and learn of the rounds that left them out.
type Pledges interface {
	MergeTable(m tablesync.Message[pledge.Table]) (tablesync.Message[pledge.Table], error)
	BuildReport(from kv.NodeID, q pledge.Query) pledge.Report
	RaiseReapNumbers(ctx context.Context, numbers map[uint16]uint64) error
}

var decodePledges = tablesync.Decoder(pledge.DecodeTable)

// ConfirmAll asks another member to agree that the records of some rounds may be garbage-collected.
func (c *Client) ConfirmAll(ctx context.Context, to kv.NodeID, requests reap.Requests) (reap.Replies, error) {
	return c.sendRounds(ctx, to, methodConfirm, methodConfirmAll, requests)
}

// ApplyAll asks another member to remove the records of some confirmed rounds.
func (c *Client) ApplyAll(ctx context.Context, to kv.NodeID, requests reap.Requests) (reap.Replies, error) {
	return c.sendRounds(ctx, to, methodApply, methodApplyAll, requests)
}

// sendRounds sends a single request without the framing of a batch.
func (c *Client) sendRounds(ctx context.Context, to kv.NodeID, one, many transport.Method, requests reap.Requests) (reap.Replies, error) {
	if len(requests) != 1 {
		return callDecoded(ctx, c, to, many, requests, reap.DecodeReplies)
	}
	reply, err := callDecoded(ctx, c, to, one, requests[0], reap.DecodeReply)
	return reap.Replies{reply}, err
}

// SyncPledges exchanges the table of pledges with a node.
func (c *Client) SyncPledges(
	ctx context.Context, to kv.NodeID, m tablesync.Message[pledge.Table],
) (tablesync.Message[pledge.Table], error) {
	return callDecoded(ctx, c, to, methodPledges, m, decodePledges)
}

// FetchPledgeReport asks a member for its reap numbers, and for the pledge of this node that it has stored.
func (c *Client) FetchPledgeReport(ctx context.Context, from kv.NodeID, q pledge.Query) (pledge.Report, error) {
	return callDecoded(ctx, c, from, methodPledgeReport, q, pledge.DecodeReport)
}

// RaiseReapNumbers makes a member durably store the numbers of rounds in which it took no part.
func (c *Client) RaiseReapNumbers(ctx context.Context, at kv.NodeID, numbers map[uint16]uint64) error {
	_, err := callDecoded(ctx, c, at, methodRaiseReapNumbers, listNumbers(numbers), decodeNumbers)
	return err
}

func (s *Server) serveRaiseReapNumbers(ctx context.Context, _ kv.NodeID, numbers []PartitionNumber) (partitionNumbers, error) {
	return partitionNumbers{}, s.Pledges.RaiseReapNumbers(ctx, mapNumbers(numbers))
}

func (s *Server) addReapHandlers(m map[transport.Method]handler) {
	if r := s.ReapRounds; r != nil {
		m[methodConfirm] = newHandler(s, s.maintenanceSlots, reap.DecodeRequest, withoutSender(r.Confirm))
		m[methodApply] = newHandler(s, s.maintenanceSlots, reap.DecodeRequest, withoutSender(r.Apply))
		m[methodConfirmAll] = newHandler(s, s.maintenanceSlots, reap.DecodeRequests, withoutSender(r.ConfirmAll))
		m[methodApplyAll] = newHandler(s, s.maintenanceSlots, reap.DecodeRequests, withoutSender(r.ApplyAll))
	}
	if s.ReserveReapNumbers != nil {
		m[methodReserve] = newHandler(s, s.maintenanceSlots, decodeNumbers, s.serveReserve)
	}
	// All members change their pledges at the same time, and would take every slot from other maintenance. Like announcements,
	// these requests are limited by the number of members.
	if p := s.Pledges; p != nil {
		m[methodPledges] = newHandler(s, nil, decodePledges, withRequestOnly(p.MergeTable))
		report := func(from kv.NodeID, q pledge.Query) (pledge.Report, error) { return p.BuildReport(from, q), nil }
		m[methodPledgeReport] = newHandler(s, nil, pledge.DecodeQuery, withoutContext(report))
		m[methodRaiseReapNumbers] = newHandler(s, nil, decodeNumbers, s.serveRaiseReapNumbers)
	}
}
