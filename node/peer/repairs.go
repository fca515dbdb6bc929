package peer

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/starling-kv/starling/antientropy"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/tablesync"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// Bounds of what is served of the repairs at once.
const (
	pullsAtOnce = 8
	looksAtOnce = 16 // of all else
	listsAtOnce = 16 // of clients
)

// Source serves this node's records to those who pull them.
type Source interface {
	// Raise makes to the partition's reap number, durably, if it is lower.
	Raise(ctx context.Context, partition uint16, to uint64) error
	// Numbers returns the reap numbers of partitions that are not zero.
	Numbers() map[uint16]uint64
	// HomeNumber returns the number of the latest home of a partition that the node has heard of.
	HomeNumber(partition uint16) uint64
	// HeedHomes raises those numbers, by partition, and returns once all accepted writes are stored.
	HeedHomes(ctx context.Context, atLeast map[uint16]uint64) error
	// Parcels returns what the node holds of keys, a page of it, and how many of
	// the keys it got to; those without a parcel it cannot read.
	Parcels(fence uint64, keys []kv.Key, standIn bool) (parcels []kv.Parcel, taken int, err error)
	// LeafParcels returns a page of the records of leaves that the node to owns,
	// and whether there are more, and damaged ones.
	LeafParcels(fence uint64, to kv.NodeID, partition uint16, leaves []uint8, after kv.Key) (
		parcels []kv.Parcel, more, damaged bool, err error)
}

// Nudges makes this node pull what others name; the [Client] does.
type Nudges interface {
	Nudged(ctx context.Context, caller kv.NodeID, req NudgeRequest) (NudgeReply, error)
}

// Announcements remembers what other nodes announce of their starts.
type Announcements interface {
	Announced(a recovery.Announcement) (recovery.Known, error)
}

// Exchanges compares what this node holds with what another does.
type Exchanges interface {
	Compare(from kv.NodeID, req antientropy.CompareRequest) (antientropy.CompareReply, error)
	Children(from kv.NodeID, req antientropy.ChildrenRequest) (antientropy.ChildrenReply, error)
	Keys(from kv.NodeID, req antientropy.KeysRequest) (antientropy.KeysReply, error)
	Slices(from kv.NodeID, req antientropy.SlicesRequest) (antientropy.SlicesReply, error)
	Kept(from kv.NodeID, req antientropy.KeptRequest) (antientropy.KeptReply, error)
}

// ReapRounds takes part in rounds of reaping.
type ReapRounds interface {
	Confirm(ctx context.Context, req reap.Request) (reap.Reply, error)
	Apply(ctx context.Context, req reap.Request) (reap.Reply, error)
}

// Layouts hears what other nodes know of layouts and their changes.
type Layouts interface {
	// Told learns what another node says, durably, and answers with the node's own
	// status and what the other lacks.
	Told(ctx context.Context, from kv.NodeID, w rebalance.Word) (rebalance.Reply, error)
}

// Told hears what other nodes know of a table that merges: it learns that, durably, and
// answers with what the other lacks.
type Told[T tablesync.Table[T]] func(tablesync.Word[T]) (tablesync.Word[T], error)

// The words about tables that merge.
var (
	decodeBuckets = tablesync.Decoder(bucket.Decode)
	decodeAccess  = tablesync.Decoder(access.Decode)
)

// TellBuckets tells a node of the properties of buckets.
func (c *Client) TellBuckets(ctx context.Context, to kv.NodeID, w tablesync.Word[bucket.Table]) (tablesync.Word[bucket.Table], error) {
	return ask(ctx, c, to, methodBuckets, w, decodeBuckets)
}

// TellAccess tells a node who has access.
func (c *Client) TellAccess(ctx context.Context, to kv.NodeID, w tablesync.Word[access.Table]) (tablesync.Word[access.Table], error) {
	return ask(ctx, c, to, methodAccess, w, decodeAccess)
}

// Tell tells a node of layouts and their changes, and asks how far it is.
func (c *Client) Tell(ctx context.Context, to kv.NodeID, w rebalance.Word) (rebalance.Reply, error) {
	return ask(ctx, c, to, methodLayouts, w, rebalance.DecodeReply)
}

// methodsOf are the questions whether a node can store what a schema stands for.
var methodsOf = map[kv.Schema]transport.Method{
	kv.SchemaItems: methodItems, kv.SchemaHomes: methodHomes, kv.SchemaLists: methodLists, kv.SchemaTimes: methodTimes,
	kv.SchemaLarge: methodLarge,
}

// Takes asks a node whether it can store what a schema stands for, and whether it does so
// already, which it does once all members were found able to.
func (c *Client) Takes(ctx context.Context, to kv.NodeID, schema kv.Schema) (able, taken bool, err error) {
	is, err := ask(ctx, c, to, methodsOf[schema], nothing{}, decodeYes)
	if isUnknownMethod(err) {
		return false, false, nil
	}
	return err == nil, bool(is), err
}

// Announce tells a member of a start of this node.
func (c *Client) Announce(ctx context.Context, to kv.NodeID, a recovery.Announcement) (recovery.Known, error) {
	return ask(ctx, c, to, methodAnnounce, a, recovery.DecodeKnown)
}

// Numbers asks a node for its reap numbers, by rising partition; those that are
// zero are left out. A node whose own were lost must know them before it takes
// records: those that were read before a round of reaping may still be on their
// way.
func (c *Client) Numbers(ctx context.Context, from kv.NodeID) ([]ReapNumber, error) {
	return ask(ctx, c, from, methodNumbers, nothing{}, decodeNumbers)
}

// Homes returns the numbers of the latest homes of partitions that a node has heard of.
func (c *Client) Homes(ctx context.Context, from kv.NodeID, partitions []uint16) ([]ReapNumber, error) {
	of := make(numbers, len(partitions))
	for i, p := range partitions {
		of[i].Partition = p
	}
	return ask(ctx, c, from, methodHome, of, decodeNumbers)
}

// RaiseHome makes a node refuse homes of a partition below a number. A node of release 0.3 ignores it.
func (c *Client) RaiseHome(ctx context.Context, at kv.NodeID, partition uint16, to uint64) error {
	_, err := ask(ctx, c, at, methodHome, numbers{{Partition: partition, Number: to}}, decodeNumbers)
	return err
}

// Compare asks a node which trees differ.
func (c *Client) Compare(ctx context.Context, to kv.NodeID, req antientropy.CompareRequest) (antientropy.CompareReply, error) {
	return ask(ctx, c, to, methodCompare, req, antientropy.DecodeCompareReply)
}

// Children asks a node for the leaves beneath inner nodes.
func (c *Client) Children(ctx context.Context, to kv.NodeID, req antientropy.ChildrenRequest) (antientropy.ChildrenReply, error) {
	return ask(ctx, c, to, methodChildren, req, antientropy.DecodeChildrenReply)
}

// Slices asks a node for the sums of the slices of a leaf.
func (c *Client) Slices(ctx context.Context, to kv.NodeID, req antientropy.SlicesRequest) (antientropy.SlicesReply, error) {
	return ask(ctx, c, to, methodSlices, req, antientropy.DecodeSlicesReply)
}

// Keys asks a node which keys of leaves differ.
func (c *Client) Keys(ctx context.Context, to kv.NodeID, req antientropy.KeysRequest) (antientropy.KeysReply, error) {
	return ask(ctx, c, to, methodKeys, req, antientropy.DecodeKeysReply)
}

// Kept asks a node which records it keeps as a stand-in.
func (c *Client) Kept(ctx context.Context, to kv.NodeID, req antientropy.KeptRequest) (antientropy.KeptReply, error) {
	return ask(ctx, c, to, methodKept, req, antientropy.DecodeKeptReply)
}

// Late asks a node how late its timers are, 0 while it has no clients.
func (c *Client) Late(ctx context.Context, to kv.NodeID) (time.Duration, error) {
	late, err := ask(ctx, c, to, methodLate, nothing{}, decodeLateness)
	return time.Duration(late), err
}

// Clocks asks a node what its clocks show. The error matches [ErrOutdated] if its release does
// not tell.
func (c *Client) Clocks(ctx context.Context, to kv.NodeID) (Clocks, error) {
	return ask(ctx, c, to, methodClocks, nothing{}, decodeClocks)
}

// Confirm asks a member, which may not be this node, to confirm a round of
// reaping.
func (c *Client) Confirm(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	return ask(ctx, c, to, methodConfirm, req, reap.DecodeReply)
}

// Apply asks a member, which may not be this node, to reap what was confirmed.
func (c *Client) Apply(ctx context.Context, to kv.NodeID, req reap.Request) (reap.Reply, error) {
	return ask(ctx, c, to, methodApply, req, reap.DecodeReply)
}

// handler serves one method of the repairs.
type handler func(ctx context.Context, req *transport.Request)

// repairs are the methods of the repairs that this node serves. All of them may
// wait for the disk, and are served aside; how many at once is bounded for what
// is costly.
func (s *Server) repairs() map[transport.Method]handler {
	m := make(map[transport.Method]handler)
	m[methodNames] = serving(s, s.lists, message.DecodeListRequest, s.names)
	if s.Source != nil {
		m[methodPull] = serving(s, s.pulls, DecodePullRequest, s.pull)
		m[methodNumbers] = serving(s, s.looks, decodeNothing, s.numbers)
		m[methodHome] = serving(s, nil, decodeNumbers, s.home)
	}
	if s.Nudges != nil {
		m[methodNudge] = serving(s, nil, DecodeNudgeRequest, s.nudge)
	}
	if s.Announcements != nil {
		m[methodAnnounce] = s.takeAnnouncement
	}
	if x := s.Exchanges; x != nil {
		m[methodCompare] = serving(s, s.looks, antientropy.DecodeCompareRequest, withoutContext(x.Compare))
		m[methodChildren] = serving(s, s.looks, antientropy.DecodeChildrenRequest, withoutContext(x.Children))
		m[methodSlices] = serving(s, s.looks, antientropy.DecodeSlicesRequest, withoutContext(x.Slices))
		m[methodKeys] = serving(s, s.looks, antientropy.DecodeKeysRequest, withoutContext(x.Keys))
		m[methodKept] = serving(s, s.looks, antientropy.DecodeKeptRequest, withoutContext(x.Kept))
	}
	if r := s.ReapRounds; r != nil {
		m[methodConfirm] = serving(s, s.looks, reap.DecodeRequest, withoutSender(r.Confirm))
		m[methodApply] = serving(s, s.looks, reap.DecodeRequest, withoutSender(r.Apply))
	}
	if s.Late != nil {
		m[methodLate] = serving(s, nil, decodeNothing, func(context.Context, kv.NodeID, nothing) (lateness, error) {
			return lateness(s.Late()), nil
		})
	}
	if s.Clocks != nil {
		m[methodClocks] = serving(s, nil, decodeNothing, func(context.Context, kv.NodeID, nothing) (Clocks, error) {
			return s.Clocks(), nil
		})
	}
	if s.Takes != nil {
		for schema, method := range methodsOf {
			m[method] = serving(s, nil, decodeNothing, func(context.Context, kv.NodeID, nothing) (yes, error) {
				return yes(s.Takes(schema)), nil
			})
		}
	}
	if l := s.Layouts; l != nil {
		m[methodLayouts] = serving(s, s.looks, rebalance.DecodeWord, l.Told)
	}
	if s.Buckets != nil {
		m[methodBuckets] = serving(s, s.looks, decodeBuckets, alone(s.Buckets))
	}
	if s.Access != nil {
		m[methodAccess] = serving(s, s.looks, decodeAccess, alone(s.Access))
	}
	return m
}

// serving returns the handler that decodes a request and runs do aside, unless
// as many as limit has room for are under way.
func serving[Req any, Reply encodable](
	s *Server, limit chan struct{}, decode func([]byte) (Req, error), do func(context.Context, kv.NodeID, Req) (Reply, error),
) handler {
	return func(ctx context.Context, req *transport.Request) {
		m, err := decode(req.Body)
		if err != nil {
			s.answer(req, nil, notApplied(err))
			return
		}
		s.besides(req, func() {
			if limit != nil {
				select {
				case limit <- struct{}{}:
					defer func() { <-limit }()
				default:
					s.answer(req, nil, errBusy("it serves as many others as it can"))
					return
				}
			}
			got, err := do(ctx, req.From.ID, m)
			reply(s, req, got, err)
		})
	}
}

func withoutContext[Req, Reply any](do func(kv.NodeID, Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(_ context.Context, from kv.NodeID, m Req) (Reply, error) { return do(from, m) }
}

func alone[Req, Reply any](do func(Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(_ context.Context, _ kv.NodeID, m Req) (Reply, error) { return do(m) }
}

func withoutSender[Req, Reply any](do func(context.Context, Req) (Reply, error)) func(context.Context, kv.NodeID, Req) (Reply, error) {
	return func(ctx context.Context, _ kv.NodeID, m Req) (Reply, error) { return do(ctx, m) }
}

// taught makes the view of a fence known to this node, if there is one.
func (s *Server) taught(from kv.NodeID, f message.Fence) error {
	if len(f.Full) == 0 {
		return nil
	}
	if err := s.teach(from, f); err != nil {
		return notApplied(err)
	}
	return nil
}

func (s *Server) pull(ctx context.Context, from kv.NodeID, m PullRequest) (r PullReply, err error) {
	if err := s.taught(from, m.Fence); err != nil {
		return PullReply{}, err
	}
	for _, n := range m.Reap {
		// What cannot be raised is served all the same, and refused by its number.
		if err := s.Source.Raise(ctx, n.Partition, n.Number); err != nil && ctx.Err() != nil {
			return PullReply{}, err
		}
	}
	if len(m.Keys) > 0 {
		r.Parcels, r.Taken, err = s.Source.Parcels(m.Fence.Digest, m.Keys, m.StandIn)
	} else {
		r.Parcels, r.More, r.Damaged, err = s.Source.LeafParcels(m.Fence.Digest, from, m.Partition, m.Leaves, m.After)
	}
	return r, err
}

func (s *Server) names(_ context.Context, from kv.NodeID, m message.ListRequest) (message.ListReply, error) {
	if err := s.taught(from, m.Fence); err != nil {
		return message.ListReply{}, err
	}
	return s.Replica.Names(m)
}

func (s *Server) numbers(context.Context, kv.NodeID, nothing) (numbers, error) {
	all := s.Source.Numbers()
	reply := make(numbers, 0, len(all))
	for _, p := range slices.Sorted(maps.Keys(all)) {
		reply = append(reply, ReapNumber{Partition: p, Number: all[p]})
	}
	return reply, nil
}

func (s *Server) home(ctx context.Context, _ kv.NodeID, of []ReapNumber) (numbers, error) {
	atLeast := make(map[uint16]uint64, len(of))
	for _, n := range of {
		atLeast[n.Partition] = n.Number
	}
	if err := s.Source.HeedHomes(ctx, atLeast); err != nil {
		return nil, err
	}
	reply := numbers(of)
	for i := range reply {
		reply[i].Number = s.Source.HomeNumber(reply[i].Partition)
	}
	return reply, nil
}

func (s *Server) nudge(ctx context.Context, from kv.NodeID, m NudgeRequest) (NudgeReply, error) {
	if err := s.taught(from, m.Fence); err != nil {
		return NudgeReply{}, err
	}
	return s.Nudges.Nudged(ctx, from, m)
}

var errOtherName = errors.New("a node announces another: two processes use one data directory, or one name")

// takeAnnouncement adds to an announcement what the connection says of its sender.
func (s *Server) takeAnnouncement(ctx context.Context, req *transport.Request) {
	decode := func(b []byte) (recovery.Announcement, error) {
		a, err := recovery.DecodeAnnouncement(b)
		a.Tenure = recovery.Tenure(req.From.Tenure)
		return a, err
	}
	serving(s, nil, decode, s.announce)(ctx, req)
}

// announce takes a node's word only for itself.
func (s *Server) announce(_ context.Context, from kv.NodeID, m recovery.Announcement) (recovery.Known, error) {
	if m.From != from {
		return recovery.Known{}, notApplied(errOtherName)
	}
	return s.Announcements.Announced(m)
}
