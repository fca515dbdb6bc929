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

// othersTimeout bounds how long a command of a Redis client waits for nodes that seem alive.
const othersTimeout = time.Second

// messages reaches the clients of other nodes that listen to messages. It implements
// [resp.Messages].
type messages struct{ *Core }

// Publish sends a message to all other live nodes, each once, and returns how many clients
// got it there.
func (m messages) Publish(ctx context.Context, bucket string, channel, message []byte) (receivers int) {
	for _, a := range CallOthers(ctx, m.Core, othersTimeout, func(ctx context.Context, id kv.NodeID) (int, error) {
		return m.client.Publish(ctx, id, peer.Publication{Bucket: bucket, Channel: channel, Message: message})
	}) {
		receivers += a.Value
	}
	return receivers
}

// PublishBatches sends the messages of scripts to all other live nodes.
func (m messages) PublishBatches(ctx context.Context, batches []resp.Batch) {
	all := make(peer.Batches, len(batches))
	for i, b := range batches {
		all[i] = peer.Batch(b)
	}
	CallOthers(ctx, m.Core, othersTimeout, func(ctx context.Context, id kv.NodeID) (struct{}, error) {
		return struct{}{}, m.client.PublishBatches(ctx, id, all)
	})
}

// Audiences asks all other live nodes which of their clients listen. Nodes of the previous release
// do not answer.
func (m messages) Audiences(ctx context.Context, words []byte) (answers [][]byte) {
	for _, a := range CallOthers(ctx, m.Core, othersTimeout, func(ctx context.Context, id kv.NodeID) ([]byte, error) {
		return m.client.Audience(ctx, id, words)
	}) {
		if a.Err == nil {
			answers = append(answers, a.Value)
		}
	}
	return answers
}

// RedisMessages returns the link over which the Redis server reaches the pub/sub clients of other nodes.
func (c *Core) RedisMessages() resp.Messages { return messages{c} }

// RedisScripts returns the cluster-wide cache of the Lua scripts of Redis clients.
func (c *Core) RedisScripts() resp.Scripts { return scripts{c} }

// RedisHomes returns the link between blocked Redis clients and the homes (the sequencing replicas) of the keys that they wait for.
func (c *Core) RedisHomes() resp.Homes { return waits{c} }

// scripts has every live node know the scripts of Redis clients: a client loads one at one
// node, and runs it at another. It implements [resp.Scripts].
type scripts struct{ *Core }

// Keep keeps a script at this node.
func (s scripts) Keep(source string) (*lua.Script, error) { return s.opts.Scripts.Load(source) }

// Load keeps a script at all live nodes. One that is not reached asks for it later.
func (s scripts) Load(ctx context.Context, source string) (*lua.Script, error) {
	kept, err := s.Keep(source)
	if err == nil {
		s.ask(ctx, peer.ScriptLoad, source)
	}
	return kept, err
}

// Find returns a script that a live node knows, nil if there is none.
func (s scripts) Find(ctx context.Context, sha string) *lua.Script {
	if known := s.opts.Scripts.Find(sha); known != nil {
		return known
	}
	for _, a := range s.ask(ctx, peer.ScriptFind, sha) {
		if a.Value == "" {
			continue
		}
		if known, err := s.Keep(a.Value); err == nil {
			return known
		}
	}
	return nil
}

// known is how many scripts other nodes are asked for at once.
const known = 1000

// Known says which scripts any live node knows.
func (s scripts) Known(ctx context.Context, shas []string) []bool {
	all := make([]bool, len(shas))
	var open []int // places of those that this node does not know
	for i, sha := range shas {
		all[i] = s.opts.Scripts.Find(sha) != nil
		if !all[i] && len(sha) == lua.SHALength {
			open = append(open, i)
		}
	}
	for some := range slices.Chunk(open, known) {
		var names strings.Builder
		for _, i := range some {
			names.WriteString(shas[i])
		}
		for _, a := range s.ask(ctx, peer.ScriptKnown, names.String()) {
			for at := range min(len(some), len(a.Value)) {
				all[some[at]] = all[some[at]] || a.Value[at] == '1'
			}
		}
	}
	return all
}

// Flush has all live nodes forget their scripts.
func (s scripts) Flush(ctx context.Context) error {
	s.opts.Scripts.Flush()
	for _, a := range s.ask(ctx, peer.ScriptFlush, "") {
		if a.Err != nil && !errors.Is(a.Err, errAway) { // those have none
			return a.Err
		}
	}
	return nil
}

// ask asks all other live nodes. One that has found a script spares the others the answer.
func (s scripts) ask(ctx context.Context, verb peer.ScriptVerb, text string) []Reply[string] {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return CallOthers(ctx, s.Core, othersTimeout, func(ctx context.Context, id kv.NodeID) (string, error) {
		said, err := s.client.Script(ctx, id, peer.ScriptRequest{Verb: verb, Text: text})
		if verb == peer.ScriptFind && said != "" {
			cancel()
		}
		return said, err
	})
}

// waits reaches the homes of keys for clients of Redis that wait there. It implements [resp.Homes].
type waits struct{ *Core }

// callWithin bounds the time that a client takes to look again when it is called.
const callWithin = 10 * time.Second

// Call has a client of another node look again.
func (w waits) Call(to kv.NodeID, ticket uint64, done func(error)) {
	ctx := &deadline.Context{Parent: w.stopping, At: time.Now().Add(callWithin)}
	w.client.CallClient(ctx, to, ticket, func(err error) {
		ctx.End()
		done(err)
	})
}

// Visit tells another node which of this one's clients wait there.
func (w waits) Visit(ctx context.Context, to kv.NodeID, visit kv.HLC, gone []uint64) (known bool, err error) {
	return w.client.Visit(ctx, to, peer.Visit{Number: visit, Gone: gone})
}

// HomeOf returns the node that decides about a key.
func (w waits) HomeOf(key kv.Key) kv.NodeID { return w.coordinator.HomeOf(key) }

// Reached returns a number that changes with the layout and with who can be reached.
func (w waits) Reached() uint64 {
	v := w.views.Current()
	b := binary.BigEndian.AppendUint64(nil, v.Digest())
	for _, m := range v.Members() {
		if !w.coordinator.Away(m.ID) {
			b = binary.BigEndian.AppendUint64(b, uint64(m.ID))
		}
	}
	return xxhash.Sum64(b)
}
