package node

import (
	"context"
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/peer"
	"github.com/starling-kv/starling/node/resp"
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
