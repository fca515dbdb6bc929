package peer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/budget"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Limits on the number of requests that are served concurrently.
const (
	maxPulls       = 8
	maxMaintenance = 16 // repair and maintenance requests other than pulls
	maxListings    = 16 // requests that list keys for a client
)

// Source serves this node's records to the nodes that pull them.
type Source interface {
	// Raise durably advances a partition's tombstone garbage collection round to the given number, unless it
	// is already higher.
	Raise(ctx context.Context, partition uint16, to uint64) error
	// Numbers returns each partition's latest tombstone garbage collection round. It omits partitions that
	// have had none.
	Numbers() map[uint16]uint64
	// HomeEpoch returns the term number (epoch) of the latest known leader of a partition's linearizable
	// keys.
	HomeEpoch(partition uint16) uint64
	// RaiseHomeEpochs makes this node reject former leaders of linearizable keys. atLeast gives the lowest
	// term number (epoch) to accept for each partition. RaiseHomeEpochs returns once all writes accepted
	// earlier are stored.
	RaiseHomeEpochs(ctx context.Context, atLeast map[uint16]uint64) error
	// Parcels returns one page of this node's records for the given keys, and how many of the keys the page
	// covers. If a covered key has no record in the page, this node could not read it.
	Parcels(fence uint64, keys []kv.Key, fallback bool) (parcels []kv.Parcel, taken int, err error)
	// LeafParcels returns one page of the records in the given Merkle tree leaves, limited to keys of which
	// the requesting node is a replica. It also reports whether more records follow, and whether any were
	// damaged.
	LeafParcels(fence uint64, to kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (
		parcels []kv.Parcel, more, damaged bool, err error)
}

// Repairer serves repair requests by pulling the named keys. [Client] implements it.
type Repairer interface {
	ServeRepair(ctx context.Context, caller kv.NodeID, req RepairRequest) (RepairReply, error)
}

// Announcements records the announcements that other nodes send when they start.
type Announcements interface {
	HandleAnnouncement(a recovery.Announcement) (recovery.AnnounceReply, error)
}

// AntiEntropy serves the requests by which another replica compares its Merkle trees with this node's.
type AntiEntropy interface {
	Compare(from kv.NodeID, req antientropy.CompareRequest) (antientropy.CompareReply, error)
	Children(from kv.NodeID, req antientropy.ChildrenRequest) (antientropy.ChildrenReply, error)
	Keys(from kv.NodeID, req antientropy.KeysRequest) (antientropy.KeysReply, error)
	Split(from kv.NodeID, req antientropy.SplitRequest) (antientropy.SplitReply, error)
	ListFallback(from kv.NodeID, req antientropy.FallbackRequest) (antientropy.FallbackReply, error)
}

// Layouts exchanges cluster layouts and rebalancing status with other nodes.
type Layouts interface {
	// Exchange durably merges the layouts that another node sent. It replies with this node's status and with
	// the layouts that the sender lacks.
	Exchange(ctx context.Context, from kv.NodeID, w rebalance.SyncMessage) (rebalance.Reply, error)
}

// TableHandler durably merges another node's copy of a replicated table, such as the bucket table, and
// replies with the entries that the sender lacks.
type TableHandler[T tablesync.Table[T]] func(tablesync.Message[T]) (tablesync.Message[T], error)

// Decoders for the messages that synchronize the bucket table and the access table.
var (
	decodeBuckets = tablesync.Decoder(bucket.Decode)
	decodeAccess  = tablesync.Decoder(access.Decode)
)

// SyncBuckets exchanges the table of bucket properties with a node.
func (c *Client) SyncBuckets(
	ctx context.Context, to kv.NodeID, w tablesync.Message[bucket.Table],
) (tablesync.Message[bucket.Table], error) {
	return callDecoded(ctx, c, to, methodBuckets, w, decodeBuckets)
}

// SyncAccess exchanges the table of access tokens with a node.
func (c *Client) SyncAccess(ctx context.Context, to kv.NodeID, w tablesync.Message[access.Table]) (tablesync.Message[access.Table], error) {
	return callDecoded(ctx, c, to, methodAccess, w, decodeAccess)
}

// ExchangeLayouts sends a node the cluster layouts and their pending changes, and returns that node's
// rebalancing status.
func (c *Client) ExchangeLayouts(ctx context.Context, to kv.NodeID, w rebalance.SyncMessage) (rebalance.Reply, error) {
	return callDecoded(ctx, c, to, methodLayouts, w, rebalance.DecodeReply)
}

// Announce notifies a member that this node has started.
func (c *Client) Announce(ctx context.Context, to kv.NodeID, a recovery.Announcement) (recovery.AnnounceReply, error) {
	return callDecoded(ctx, c, to, methodAnnounce, a, recovery.DecodeAnnounceReply)
}

// ReapNumbers asks a node for the number of the latest tombstone garbage collection round in each partition.
// It returns the nonzero numbers, sorted by partition. A node that has lost this information must fetch it
// before accepting records. Otherwise a delayed message from before a collection could bring deleted data
// back.
func (c *Client) ReapNumbers(ctx context.Context, from kv.NodeID) ([]PartitionNumber, error) {
	return callDecoded(ctx, c, from, methodReapNumbers, emptyRequest{}, decodeNumbers)
}

// ReserveReapNumbers makes a node durably record that each partition's rounds of tombstone garbage collection may use
// numbers up to its limit. It returns the highest numbers that were reserved or used before.
func (c *Client) ReserveReapNumbers(ctx context.Context, at kv.NodeID, limits map[uint16]uint64) (previous map[uint16]uint64, err error) {
	reply, err := callDecoded(ctx, c, at, methodReserve, listNumbers(limits), decodeNumbers)
	switch {
	case err != nil:
		return nil, err
	case len(reply) != len(limits):
		return nil, fmt.Errorf("invalid reservation reply from node %v: it has %d numbers", at, len(reply))
	}
	return mapNumbers(reply), nil
}

// HomeEpochs asks a node for the term number (epoch) of the latest leader that it knows for each partition.
// Only keys in linearizable buckets have a leader.
func (c *Client) HomeEpochs(ctx context.Context, from kv.NodeID, partitions []uint16) ([]PartitionNumber, error) {
	query := make(partitionNumbers, len(partitions))
	for i, p := range partitions {
		query[i].Partition = p
	}
	return callDecoded(ctx, c, from, methodHomeEpochs, query, decodeNumbers)
}

// RaiseHomeEpochs makes a node reject former homes: those with an epoch below the one given for their partition.
func (c *Client) RaiseHomeEpochs(ctx context.Context, at kv.NodeID, atLeast map[uint16]uint64) error {
	_, err := callDecoded(ctx, c, at, methodHomeEpochs, listNumbers(atLeast), decodeNumbers)
	return err
}

// Compare asks a node which of its Merkle trees differ from this node's.
func (c *Client) Compare(ctx context.Context, to kv.NodeID, req antientropy.CompareRequest) (antientropy.CompareReply, error) {
	return callDecoded(ctx, c, to, methodCompare, req, antientropy.DecodeCompareReply)
}

// Children asks a node for the leaf hashes beneath some inner nodes of a Merkle tree.
func (c *Client) Children(ctx context.Context, to kv.NodeID, req antientropy.ChildrenRequest) (antientropy.ChildrenReply, error) {
	return callDecoded(ctx, c, to, methodChildren, req, antientropy.DecodeChildrenReply)
}

// Split asks a node for the sums of the pieces of large Merkle tree leaves.
func (c *Client) Split(ctx context.Context, to kv.NodeID, req antientropy.SplitRequest) (antientropy.SplitReply, error) {
	return callDecoded(ctx, c, to, methodSplit, req, antientropy.DecodeSplitReply)
}

// Keys asks a node which keys in some Merkle tree leaves differ from this node's.
func (c *Client) Keys(ctx context.Context, to kv.NodeID, req antientropy.KeysRequest) (antientropy.KeysReply, error) {
	return callDecoded(ctx, c, to, methodKeys, req, antientropy.DecodeKeysReply)
}

// ListFallback asks a node which records it holds for other replicas, as a fallback node in a sloppy quorum.
func (c *Client) ListFallback(ctx context.Context, to kv.NodeID, req antientropy.FallbackRequest) (antientropy.FallbackReply, error) {
	return callDecoded(ctx, c, to, methodFallback, req, antientropy.DecodeFallbackReply)
}

// FetchShare implements [antientropy.Peers].
func (c *Client) FetchShare(ctx context.Context, from kv.NodeID) (budget.Share, error) {
	reply, err := callDecoded(ctx, c, from, methodShare, emptyRequest{}, decodeShareReply)
	if reply == 0 {
		return budget.Unlimited, err
	}
	return budget.Share(reply) / 1000, err
}

// serveShare tells a node that copies from this one how busy this node is.
func (s *Server) serveShare(context.Context, kv.NodeID, emptyRequest) (reply shareReply, _ error) {
	if share := s.Budget.OfferShare(); share != budget.Unlimited {
		reply = shareReply(share * 1000)
	}
	return reply, nil
}

// Clocks asks a node for a reading of its clocks.
func (c *Client) Clocks(ctx context.Context, to kv.NodeID) (Clocks, error) {
	return callDecoded(ctx, c, to, methodClocks, emptyRequest{}, decodeClocks)
}

// handler serves the requests of one method.
type handler func(ctx context.Context, req *transport.Request)

// buildHandlers returns the handlers for the repair and maintenance methods that this node serves. All of
// them may wait for the disk, so they run on worker goroutines. The expensive ones have their own concurrency
// limit.
func (s *Server) buildHandlers() map[transport.Method]handler {
	m := make(map[transport.Method]handler)
	m[methodNames] = newHandler(s, s.listingSlots, message.DecodeListRequest, s.serveNames)
	m[methodNamesReverse] = m[methodNames]
	m[methodQuery] = newHandler(s, s.listingSlots, message.DecodeQueryRequest, s.serveNames)
	if s.IndexBuilds != nil {
		m[methodIndexBuilds] = newHandler(s, s.maintenanceSlots, decodeBucketName, s.serveIndexBuilds)
	}
	if s.Source != nil {
		m[methodPull] = newHandler(s, s.pullSlots, DecodePullRequest, s.servePull)
		m[methodReapNumbers] = newHandler(s, s.maintenanceSlots, decodeEmptyRequest, s.serveReapNumbers)
		m[methodHomeEpochs] = newHandler(s, nil, decodeNumbers, s.serveHomeEpochs)
	}
	if s.Repairer != nil {
		m[methodRepair] = newHandler(s, nil, DecodeRepairRequest, s.serveRepair)
	}
	if s.Announcements != nil {
		m[methodAnnounce] = s.handleAnnouncement
	}
	if x := s.AntiEntropy; x != nil {
		m[methodCompare] = newHandler(s, s.maintenanceSlots, antientropy.DecodeCompareRequest, withoutContext(x.Compare))
		m[methodChildren] = newHandler(s, s.maintenanceSlots, antientropy.DecodeChildrenRequest, withoutContext(x.Children))
		m[methodSplit] = newHandler(s, s.maintenanceSlots, antientropy.DecodeSplitRequest, withoutContext(x.Split))
		m[methodKeys] = newHandler(s, s.maintenanceSlots, antientropy.DecodeKeysRequest, withoutContext(x.Keys))
		m[methodFallback] = newHandler(s, s.maintenanceSlots, antientropy.DecodeFallbackRequest, withoutContext(x.ListFallback))
	}
	s.addReapHandlers(m)
	m[methodShare] = newHandler(s, nil, decodeEmptyRequest, s.serveShare)
	if s.Clocks != nil {
		m[methodClocks] = newHandler(s, nil, decodeEmptyRequest, func(context.Context, kv.NodeID, emptyRequest) (Clocks, error) {
			return s.Clocks(), nil
		})
	}
	if s.Releases != nil {
		m[methodReleases] = newHandler(s, nil, decodeEmptyRequest, func(context.Context, kv.NodeID, emptyRequest) (release.Table, error) {
			return s.Releases(), nil
		})
	}
	if l := s.Layouts; l != nil {
		m[methodLayouts] = newHandler(s, s.maintenanceSlots, rebalance.DecodeSyncMessage, l.Exchange)
	}
	if s.Buckets != nil {
		m[methodBuckets] = newHandler(s, s.maintenanceSlots, decodeBuckets, withRequestOnly(s.Buckets))
		m[methodHasFallback] = newHandler(s, s.maintenanceSlots, decodeBucketName, s.serveHasFallback)
		m[methodSuspendZones] = newHandler(s, nil, decodeNumbers, s.serveSuspendZones)
	}
	if s.SmallN != nil { // a write may be waiting, so the request does not compete with other maintenance
		m[methodSmallN] = newHandler(s, nil, decodeSmallN, withRequestOnly(s.SmallN))
	}
	if s.Access != nil {
		m[methodAccess] = newHandler(s, s.maintenanceSlots, decodeAccess, withRequestOnly(s.Access))
	}
	return m
}

// newHandler returns a handler that decodes a request and runs the function do on a worker goroutine. The
// argument limit is an optional semaphore. If it is full, the handler rejects the request as busy.
func newHandler[Req any, Reply encodable](
	s *Server, limit chan struct{}, decode func([]byte) (Req, error), do func(context.Context, kv.NodeID, Req) (Reply, error),
) handler {
	return func(ctx context.Context, req *transport.Request) {
		m, err := decode(req.Body)
		if err != nil {
			s.replyBytes(req, nil, errNotApplied(err))
			return
		}
		s.runOnWorker(req, func() {
			if limit != nil {
				select {
				case limit <- struct{}{}:
					defer func() { <-limit }()
				default:
					s.replyBytes(req, nil, errBusy("it is serving the maximum number of such requests"))
					return
				}
			}
			got, err := do(ctx, req.From.ID, m)
			replyMessage(s, req, got, err)
		})
	}
}

func withoutContext[Req, Reply any](do func(kv.NodeID, Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(_ context.Context, from kv.NodeID, m Req) (Reply, error) { return do(from, m) }
}

func withRequestOnly[Req, Reply any](do func(Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(_ context.Context, _ kv.NodeID, m Req) (Reply, error) { return do(m) }
}

func withoutSender[Req, Reply any](do func(context.Context, Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(ctx context.Context, _ kv.NodeID, m Req) (Reply, error) { return do(ctx, m) }
}

// learnAttachedView merges the sender's ring layouts into this node's, if the request carries them in f.
func (s *Server) learnAttachedView(from kv.NodeID, f message.Fence) error {
	if len(f.Full) == 0 {
		return nil
	}
	if err := s.learnView(from, f); err != nil {
		return errNotApplied(err)
	}
	return nil
}

func (s *Server) servePull(ctx context.Context, from kv.NodeID, m PullRequest) (r PullReply, err error) {
	if err := s.learnAttachedView(from, m.Fence); err != nil {
		return PullReply{}, err
	}
	for _, n := range m.Reap {
		// The requester has found that this node missed a round of tombstone garbage collection. Advance to
		// that round. If that fails, send the records anyway. Each record is labeled with this node's round,
		// so the requester can reject the outdated ones.
		if err := s.Source.Raise(ctx, n.Partition, n.Number); err != nil && ctx.Err() != nil {
			return PullReply{}, err
		}
	}
	if len(m.Keys) > 0 {
		r.Parcels, r.Taken, err = s.Source.Parcels(m.Fence.Digest, m.Keys, m.Fallback)
	} else {
		r.Parcels, r.More, r.Damaged, err = s.Source.LeafParcels(m.Fence.Digest, from, m.Partition, m.Leaves, m.After)
	}
	return r, err
}

func (s *Server) serveNames(_ context.Context, from kv.NodeID, m message.ListRequest) (message.ListReply, error) {
	if err := s.learnAttachedView(from, m.Fence); err != nil {
		return message.ListReply{}, err
	}
	return s.Replica.Names(m)
}

func (s *Server) serveReapNumbers(context.Context, kv.NodeID, emptyRequest) (partitionNumbers, error) {
	return listNumbers(s.Source.Numbers()), nil
}

func listNumbers(all map[uint16]uint64) partitionNumbers {
	list := make(partitionNumbers, 0, len(all))
	for _, p := range slices.Sorted(maps.Keys(all)) {
		list = append(list, PartitionNumber{Partition: p, Number: all[p]})
	}
	return list
}

func mapNumbers(list []PartitionNumber) map[uint16]uint64 {
	all := make(map[uint16]uint64, len(list))
	for _, n := range list {
		all[n.Partition] = n.Number
	}
	return all
}

func (s *Server) serveReserve(ctx context.Context, _ kv.NodeID, limits []PartitionNumber) (partitionNumbers, error) {
	previous, err := s.ReserveReapNumbers(ctx, mapNumbers(limits))
	return listNumbers(previous), err
}

func (s *Server) serveHomeEpochs(ctx context.Context, _ kv.NodeID, query []PartitionNumber) (partitionNumbers, error) {
	if err := s.Source.RaiseHomeEpochs(ctx, mapNumbers(query)); err != nil {
		return nil, err
	}
	reply := partitionNumbers(query)
	for i := range reply {
		reply[i].Number = s.Source.HomeEpoch(reply[i].Partition)
	}
	return reply, nil
}

func (s *Server) serveRepair(ctx context.Context, from kv.NodeID, m RepairRequest) (RepairReply, error) {
	if err := s.learnAttachedView(from, m.Fence); err != nil {
		return RepairReply{}, err
	}
	return s.Repairer.ServeRepair(ctx, from, m)
}

var errWrongAnnouncer = errors.New("the announcement names another node: two processes share a data directory or a name")

// handleAnnouncement serves another node's announcement that it has started. It fills in the sender's
// generation from the connection's handshake. The generation distinguishes a node's current data directory
// from earlier ones.
func (s *Server) handleAnnouncement(ctx context.Context, req *transport.Request) {
	decode := func(b []byte) (recovery.Announcement, error) {
		a, err := recovery.DecodeAnnouncement(b)
		a.Generation = recovery.Generation(req.From.Generation)
		return a, err
	}
	newHandler(s, nil, decode, s.serveAnnouncement)(ctx, req)
}

// serveAnnouncement handles a node's announcement that it has started. It rejects an announcement about any
// node other than the sender.
func (s *Server) serveAnnouncement(_ context.Context, from kv.NodeID, m recovery.Announcement) (recovery.AnnounceReply, error) {
	if m.From != from {
		return recovery.AnnounceReply{}, errNotApplied(errWrongAnnouncer)
	}
	return s.Announcements.HandleAnnouncement(m)
}
