package core

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/resp"
	"github.com/starling-kv/starling/node/resp/lua"
)

// broadcastTimeout bounds how long a command of a Redis client waits for nodes that seem alive.
const broadcastTimeout = time.Second

// pubsubRelay reaches the clients of other nodes that listen to messages. It implements
// [resp.Messages].
type pubsubRelay struct{ *Core }

// Publish sends a message to all other live nodes, each once, and returns how many clients
// got it there.
func (m pubsubRelay) Publish(ctx context.Context, bucket string, channel, message []byte) (receivers int) {
	for _, a := range CallOthers(ctx, m.Core, broadcastTimeout, func(ctx context.Context, id kv.NodeID) (int, error) {
		return m.client.Publish(ctx, id, peer.Publication{Bucket: bucket, Channel: channel, Message: message})
	}) {
		receivers += a.Value
	}
	return receivers
}

// PublishBatches sends the messages of scripts to all other live nodes.
func (m pubsubRelay) PublishBatches(ctx context.Context, batches []resp.Batch) {
	all := make(peer.Batches, len(batches))
	for i, b := range batches {
		all[i] = peer.Batch(b)
	}
	CallOthers(ctx, m.Core, broadcastTimeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, m.client.PublishBatches(ctx, id, all)
	})
}

// Audiences asks all other live nodes which of their clients listen. Nodes of the previous release
// do not answer.
func (m pubsubRelay) Audiences(ctx context.Context, words []byte) (replies [][]byte) {
	for _, a := range CallOthers(ctx, m.Core, broadcastTimeout, func(ctx context.Context, id kv.NodeID) ([]byte, error) {
		return m.client.Audience(ctx, id, words)
	}) {
		if a.Err == nil {
			replies = append(replies, a.Value)
		}
	}
	return replies
}

// RedisMessages returns the link over which the Redis server reaches the pub/sub clients of other nodes.
func (c *Core) RedisMessages() resp.Messages { return pubsubRelay{c} }

// RedisScripts returns the cluster-wide cache of the Lua scripts of Redis clients.
func (c *Core) RedisScripts() resp.Scripts { return clusterScripts{c} }

// RedisHomes returns the link between blocked Redis clients and the homes (the sequencing replicas) of the keys that they wait for.
func (c *Core) RedisHomes() resp.Homes { return blockingRelay{c} }

// clusterScripts has every live node know the scripts of Redis clients: a client loads one at one
// node, and runs it at another. It implements [resp.Scripts].
type clusterScripts struct{ *Core }

// Keep keeps a script at this node.
func (s clusterScripts) Keep(source string) (*lua.Script, error) { return s.opts.Scripts.Load(source) }

// Load keeps a script at all live nodes. One that is not reached asks for it later.
func (s clusterScripts) Load(ctx context.Context, source string) (*lua.Script, error) {
	kept, err := s.Keep(source)
	if err == nil {
		s.broadcastRequest(ctx, peer.ScriptLoad, source)
	}
	return kept, err
}

// Find returns a script that a live node knows, nil if there is none.
func (s clusterScripts) Find(ctx context.Context, sha string) *lua.Script {
	if known := s.opts.Scripts.Find(sha); known != nil {
		return known
	}
	for _, a := range s.broadcastRequest(ctx, peer.ScriptFind, sha) {
		if a.Value == "" {
			continue
		}
		if known, err := s.Keep(a.Value); err == nil {
			return known
		}
	}
	return nil
}

// scriptBatchSize is how many scripts other nodes are asked for at once.
const scriptBatchSize = 1000

// Known says which scripts any live node knows.
func (s clusterScripts) Known(ctx context.Context, shas []string) []bool {
	all := make([]bool, len(shas))
	var missing []int // places of those that this node does not know
	for i, sha := range shas {
		all[i] = s.opts.Scripts.Find(sha) != nil
		if !all[i] && len(sha) == lua.SHALength {
			missing = append(missing, i)
		}
	}
	for batch := range slices.Chunk(missing, scriptBatchSize) {
		var names strings.Builder
		for _, i := range batch {
			names.WriteString(shas[i])
		}
		for _, a := range s.broadcastRequest(ctx, peer.ScriptKnown, names.String()) {
			for at := range min(len(batch), len(a.Value)) {
				all[batch[at]] = all[batch[at]] || a.Value[at] == '1'
			}
		}
	}
	return all
}

// Flush has all live nodes forget their scripts.
func (s clusterScripts) Flush(ctx context.Context) error {
	s.opts.Scripts.Flush()
	for _, a := range s.broadcastRequest(ctx, peer.ScriptFlush, "") {
		if a.Err != nil && !errors.Is(a.Err, errNodeDown) { // those have none
			return a.Err
		}
	}
	return nil
}

// broadcastRequest asks all other live nodes. One that has found a script spares the others the answer.
func (s clusterScripts) broadcastRequest(ctx context.Context, verb peer.ScriptVerb, text string) []Reply[string] {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return CallOthers(ctx, s.Core, broadcastTimeout, func(ctx context.Context, id kv.NodeID) (string, error) {
		reply, err := s.client.Script(ctx, id, peer.ScriptRequest{Verb: verb, Text: text})
		if verb == peer.ScriptFind && reply != "" {
			cancel()
		}
		return reply, err
	})
}

// blockingRelay reaches the homes of keys for clients of Redis that wait there. It implements [resp.Homes].
type blockingRelay struct{ *Core }

// wakeTimeout bounds the time that a client takes to look again when it is called.
const wakeTimeout = 10 * time.Second

// Call has a client of another node look again.
func (w blockingRelay) Call(to kv.NodeID, ticket uint64, done func(error)) {
	ctx := &deadline.Context{Parent: w.stopping, At: time.Now().Add(wakeTimeout)}
	w.client.CallClient(ctx, to, ticket, func(err error) {
		ctx.End()
		done(err)
	})
}

// Visit tells another node which of this one's clients wait there.
func (w blockingRelay) Visit(ctx context.Context, to kv.NodeID, visit kv.HLC, gone []uint64) (known bool, err error) {
	return w.client.Visit(ctx, to, peer.Visit{Number: visit, Gone: gone})
}

// HomeOf returns the node that decides about a key.
func (w blockingRelay) HomeOf(key kv.Key) kv.NodeID { return w.coordinator.HomeOf(key) }

// Reached returns a number that changes with the layout and with who can be reached.
func (w blockingRelay) Reached() uint64 {
	v := w.views.Current()
	b := binary.BigEndian.AppendUint64(nil, v.Digest())
	for _, m := range v.Members() {
		if !w.coordinator.Away(m.ID) {
			b = binary.BigEndian.AppendUint64(b, uint64(m.ID))
		}
	}
	return xxhash.Sum64(b)
}
