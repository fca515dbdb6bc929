package recovery

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

const (
	// maxBatch limits the checkpoints in one batch, and the members in one reply.
	maxBatch = 4096
	// maxForwarding limits the number of members to which a [Relay] sends concurrently.
	maxForwarding = 128
)

// Checkpoint is a position that a node has stored on its own disk.
type Checkpoint struct {
	Node     kv.NodeID
	Position Position
}

// Checkpoints is a batch of checkpoints, with at most one of each node, sorted by node.
type Checkpoints []Checkpoint

// NodeIDs is a list of nodes in a reply.
type NodeIDs []kv.NodeID

// Relay collects the checkpoints of all nodes for a moment, and forwards them to each member in one batch. It stores
// nothing, and any node can serve as a relay at any time. It is safe for concurrent use.
type Relay struct {
	Tracker *Tracker
	// Send calls [Tracker.StoreCheckpoints] on another member.
	Send func(ctx context.Context, to kv.NodeID, all Checkpoints) (NodeIDs, error)
	// CheckpointInterval is the same as in [AnnouncerConfig].
	CheckpointInterval time.Duration

	mu   sync.Mutex
	open *batch // nil unless a batch is being collected
}

type batch struct {
	checkpoints Checkpoints
	done        chan struct{}
	storedBy    map[kv.NodeID]NodeIDs // the members that have stored each node's checkpoint; complete once done is closed
}

var errBatchFull = errors.New("the batch of checkpoints has no room for another one from this node")

// Forward sends a checkpoint to all members, and returns those that have stored it. The first caller of each batch does
// the sending, and the others wait for it.
func (r *Relay) Forward(ctx context.Context, c Checkpoint) (NodeIDs, error) {
	b, isFirst, err := r.addToBatch(c)
	if err != nil {
		return nil, err
	}
	if isFirst {
		_ = deadline.Sleep(ctx, relayTimeout(r.CheckpointInterval)/8)
		r.mu.Lock()
		r.open = nil
		r.mu.Unlock()
		b.storedBy = r.sendBatch(ctx, b.checkpoints)
		close(b.done)
	}
	select {
	case <-b.done:
	case <-ctx.Done():
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return b.storedBy[c.Node], nil
}

func (r *Relay) addToBatch(c Checkpoint) (b *batch, isFirst bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if isFirst = r.open == nil; isFirst {
		r.open = &batch{done: make(chan struct{})}
	}
	b = r.open
	at, found := slices.BinarySearchFunc(b.checkpoints, c, func(x, y Checkpoint) int { return cmp.Compare(x.Node, y.Node) })
	if found || len(b.checkpoints) == maxBatch {
		return nil, false, errBatchFull
	}
	b.checkpoints = slices.Insert(b.checkpoints, at, c)
	return b, isFirst, nil
}

// sendBatch stores the checkpoints on all members. It gives up early enough that a silent member does not make the
// callers of Forward time out.
func (r *Relay) sendBatch(ctx context.Context, all Checkpoints) map[kv.NodeID]NodeIDs {
	ctx, cancel := context.WithTimeout(ctx, relayTimeout(r.CheckpointInterval)/2)
	defer cancel()
	members := r.Tracker.config.PendingView().Members()
	replies, errs := make([]NodeIDs, len(members)), make([]error, len(members))
	var calls errgroup.Group
	calls.SetLimit(maxForwarding)
	for i, m := range members {
		calls.Go(func() error {
			if m.ID == r.Tracker.config.Self {
				replies[i], errs[i] = r.Tracker.StoreCheckpoints(all)
			} else {
				replies[i], errs[i] = r.Send(ctx, m.ID, all)
			}
			return nil
		})
	}
	_ = calls.Wait() // the goroutines always return nil
	storedBy := make(map[kv.NodeID]NodeIDs, len(all))
	for i, m := range members {
		if errs[i] != nil {
			continue
		}
		for _, node := range replies[i] {
			storedBy[node] = append(storedBy[node], m.ID)
		}
	}
	return storedBy
}

// continues reports whether p follows from remembered without a restart.
func (p Position) continues(remembered Position) bool {
	return p.Start == remembered.Start && p.Checkpoint >= remembered.Checkpoint
}

// StoreCheckpoints durably stores relayed checkpoints with one sync, and returns the nodes whose checkpoints it has stored.
// It accepts only those that continue the position that it remembers. Anything else may be a rollback, and needs
// the node's whole history: see [Tracker.HandleAnnouncement].
func (tr *Tracker) StoreCheckpoints(all Checkpoints) (NodeIDs, error) {
	names := make([]string, len(all))
	for i, c := range all {
		names[i] = positionKey(c.Node)
	}
	var accepted Checkpoints
	err := tr.config.Metadata.UpdateAll(names, func(i int, old []byte) ([]byte, error) {
		remembered, err := decodeValue(names[i], old, decodePosition)
		if err != nil || !all[i].Position.continues(remembered) {
			return old, err
		}
		accepted = append(accepted, all[i])
		return encodePosition(all[i].Position), nil
	})
	if err != nil {
		return nil, fmt.Errorf("store the checkpoints of other nodes: %w", err)
	}
	stored := make(NodeIDs, len(accepted))
	for i, c := range accepted {
		tr.cachePosition(c.Node, c.Position)
		stored[i] = c.Node
	}
	return stored, nil
}

// Append appends a version byte and the list of checkpoints.
func (all Checkpoints) Append(dst []byte) []byte {
	return wire.AppendList(append(dst, encodingVersion), all, func(dst []byte, c Checkpoint) []byte {
		return appendPosition(binary.BigEndian.AppendUint64(dst, uint64(c.Node)), c.Position)
	})
}

// DecodeCheckpoints decodes the output of [Checkpoints.Append]. It returns an error for any other input.
func DecodeCheckpoints(b []byte) (Checkpoints, error) {
	r := newReader(b)
	var last kv.NodeID
	all := wire.ReadList(r, 8+positionBytes, maxBatch, func() Checkpoint {
		c := Checkpoint{Node: readID(r), Position: readPosition(r)}
		r.RejectIf(c.Node <= last || c.Position == (Position{}))
		last = c.Node
		return c
	})
	return all, r.Finish("checkpoints")
}

// Append appends a version byte and the list of nodes.
func (ids NodeIDs) Append(dst []byte) []byte {
	return wire.AppendUint64s(append(dst, encodingVersion), ids)
}

// DecodeNodeIDs decodes the output of [NodeIDs.Append]. It returns an error for any other input.
func DecodeNodeIDs(b []byte) (NodeIDs, error) {
	r := newReader(b)
	return wire.ReadUint64s[kv.NodeID](r, maxBatch), r.Finish("list of nodes")
}
