package redis

import (
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/proto"
)

var pubSubCommands = []command.Spec{
	{
		Name: "psubscribe", Syntax: "pattern [pattern ...]", Arity: -2, Flags: command.PubSub | command.NoScript,
		Run: onConnection(subscribeHandler(patternKind)), Summary: "Subscribes to all channels that match the patterns.",
	},
	{
		Name: "publish", Syntax: "channel message", Arity: 3, Flags: command.PubSub | command.Fast | command.NeedsWrite, Run: handlePublish,
		Summary: "Sends a message to the subscribers of a channel.",
		Differs: "A message is delivered at most once to each subscriber on a live node whose token may read the sender's database. " +
			"In a script, PUBLISH returns 0 and the message is sent after the script's writes are stored.",
	},
	{
		Name: "pubsub", Arity: -2, Summary: "Describes the subscriptions.",
		Subcommands: []command.Spec{
			{
				Name: "channels", Syntax: "[pattern]", Arity: -2, Flags: command.PubSub, Run: onConnection(handlePubSubChannels),
				Summary: "Lists the channels that have subscribers.",
			},
			{
				Name: "numpat", Arity: 2, Flags: command.PubSub, Run: onConnection(handlePubSubNumPat),
				Summary: "Counts the patterns that have subscribers.",
			},
			{
				Name: "numsub", Syntax: "[channel [channel ...]]", Arity: -2, Flags: command.PubSub, Run: onConnection(handlePubSubNumSub),
				Summary: "Counts the subscribers of channels.",
			},
			{
				Name: "shardchannels", Syntax: "[pattern]", Arity: -2, Flags: command.PubSub,
				Run: onConnection(handlePubSubChannels), Summary: "Lists the shard channels that have subscribers.",
			},
			{
				Name: "shardnumsub", Syntax: "[channel [channel ...]]", Arity: -2, Flags: command.PubSub,
				Run: onConnection(handlePubSubNumSub), Summary: "Counts the subscribers of shard channels.",
			},
		},
	},
	{
		Name: "punsubscribe", Syntax: "[pattern [pattern ...]]", Arity: -1, Flags: command.PubSub | command.NoScript,
		Run: onConnection(unsubscribeHandler(patternKind)), Summary: "Unsubscribes from patterns.",
	},
	{
		Name: "spublish", Syntax: "channel message", Arity: 3, Flags: command.PubSub | command.Fast | command.NeedsWrite,
		Run: handleSPublish, Summary: "Sends a message to the subscribers of a shard channel.",
		Differs: "Every node serves every shard channel. Messages are delivered like those of PUBLISH.",
	},
	{
		Name: "ssubscribe", Syntax: "channel [channel ...]", Arity: -2, Flags: command.PubSub | command.NoScript,
		Run: onConnection(subscribeHandler(shardKind)), Summary: "Subscribes to shard channels.",
	},
	{
		Name: "subscribe", Syntax: "channel [channel ...]", Arity: -2, Flags: command.PubSub | command.NoScript,
		Run: onConnection(subscribeHandler(channelKind)), Summary: "Subscribes to channels.",
	},
	{
		Name: "sunsubscribe", Syntax: "[channel [channel ...]]", Arity: -1, Flags: command.PubSub | command.NoScript,
		Run: onConnection(unsubscribeHandler(shardKind)), Summary: "Unsubscribes from shard channels.",
	},
	{
		Name: "unsubscribe", Syntax: "[channel [channel ...]]", Arity: -1, Flags: command.PubSub | command.NoScript,
		Run: onConnection(unsubscribeHandler(channelKind)), Summary: "Unsubscribes from channels.",
	},
}

// The kinds of subscriptions.
const (
	channelKind = iota
	patternKind
	shardKind
	subscriptionKinds
)

// shardMarker precedes the name of a shard channel on its way to the subscribers' nodes. Its messages thus travel like all
// others, but reach neither patterns nor the ordinary channel of the same name. It is part of the protocol between nodes.
const shardMarker = "\x00\xffstarling-shard\x00"

// listRoutedNames returns the names under which other nodes send the messages for subscriptions.
func listRoutedNames(kind int, names [][]byte) [][]byte {
	if kind != shardKind {
		return names
	}
	marked := make([][]byte, len(names))
	for i, name := range names {
		marked[i] = append([]byte(shardMarker), name...)
	}
	return marked
}

// maxChannels limits the number of channels and patterns to which one client subscribes.
const maxChannels = 10_000

func subscribeHandler(kind int) func(*call) error {
	patterns, verb := kind == patternKind, []string{"subscribe", "psubscribe", "ssubscribe"}[kind]
	return func(c *call) error {
		if int(c.client.subscriptionCount())+len(c.Args) > maxChannels {
			return proto.Errorf("a connection can subscribe to at most %d channels: use PSUBSCRIBE", maxChannels)
		}
		if err := c.reserveSubscriptions(patterns); err != nil {
			return err
		}
		routed := listRoutedNames(kind, c.Args[1:])
		c.server.Messages.Introduce(c.Ctx)
		c.server.Hub.announced.Add(c.Ctx, routed, patterns, c.server.Messages.Revoke)
		c.server.notifier.Subscribe(c.Ctx, routed, patterns)
		// Send the subscription's confirmation before any message on the new channels.
		return c.client.flushBeforePushes(func() {
			for i := 1; i < len(c.Args); i++ {
				name := c.Text(i)
				if c.client.subscriptions[kind] == nil {
					c.client.subscriptions[kind] = map[string]struct{}{}
				}
				if _, again := c.client.subscriptions[kind][name]; again {
					c.client.releaseSubscription(kind, name)
				}
				c.client.subscriptions[kind][name] = struct{}{}
				c.server.Hub.setSubscribed(c.client, kind, name, true)
				c.writeSubscriptionReply(kind, verb, name)
			}
		})
	}
}

// subscriptionBytes returns the memory to reserve for a subscription to the given name. The first 256 bytes
// are free. They add up to little, because a client has at most maxChannels subscriptions.
func subscriptionBytes[Name string | []byte](name Name) int {
	const free = 256
	return max(0, len(name)-free)
}

// reserveSubscriptions checks the channels or patterns that the command names, and reserves memory for each.
func (c *call) reserveSubscriptions(patterns bool) error {
	size := 0
	for _, name := range c.Args[1:] {
		if size += subscriptionBytes(name); !patterns {
			continue
		}
		if err := proto.CheckPattern(name); err != nil {
			return err
		}
	}
	if size == 0 {
		return nil
	}
	return c.server.reserveMemory(&c.client.memory, size)
}

// releaseSubscription frees the memory of one subscription, and stops asking other nodes for its messages.
func (c *client) releaseSubscription(kind int, name string) {
	c.server.memory.Release(&c.memory, subscriptionBytes(name))
	if kind == shardKind {
		name = shardMarker + name
	}
	c.server.Hub.announced.Remove(name, kind == patternKind)
}

// removeSubscription ends one subscription, if the client has it.
func (c *client) removeSubscription(kind int, name string) {
	if _, has := c.subscriptions[kind][name]; has {
		c.releaseSubscription(kind, name)
	}
	delete(c.subscriptions[kind], name)
	c.server.Hub.setSubscribed(c, kind, name, false)
}

// isDropped reports whether the client was disconnected because it fell behind with its messages.
func (c *client) isDropped() bool {
	c.pushes.mu.Lock()
	defer c.pushes.mu.Unlock()
	return c.pushes.closed
}

func unsubscribeHandler(kind int) func(*call) error {
	verb := []string{"unsubscribe", "punsubscribe", "sunsubscribe"}[kind]
	return func(c *call) error {
		var names []string
		for i := 1; i < len(c.Args); i++ {
			names = append(names, c.Text(i))
		}
		if len(c.Args) == 1 {
			names = slices.Sorted(maps.Keys(c.client.subscriptions[kind]))
		}
		for _, name := range names {
			c.client.removeSubscription(kind, name)
			c.writeSubscriptionReply(kind, verb, name)
		}
		if len(names) == 0 {
			c.WritePush(3)
			c.WriteText(verb)
			c.WriteNull()
			c.WriteInt(c.client.countForReply(kind))
		}
		return nil
	}
}

func (c *call) writeSubscriptionReply(kind int, verb, name string) {
	c.WritePush(3)
	c.WriteText(verb)
	c.WriteText(name)
	c.WriteInt(c.client.countForReply(kind))
}

// subscriptionCount returns the number of channels and patterns to which the client is subscribed.
func (c *client) subscriptionCount() int64 {
	return c.countForReply(channelKind) + c.countForReply(shardKind)
}

// countForReply returns the number of subscriptions that a confirmation reports. Shard channels are counted separately.
func (c *client) countForReply(kind int) int64 {
	if kind == shardKind {
		return int64(len(c.subscriptions[shardKind]))
	}
	return int64(len(c.subscriptions[channelKind]) + len(c.subscriptions[patternKind]))
}

// unsubscribeAll ends all of the client's subscriptions.
func (c *client) unsubscribeAll() {
	for kind, names := range c.subscriptions {
		for name := range names {
			c.removeSubscription(kind, name)
		}
		c.subscriptions[kind] = nil
	}
}

func handlePublish(c *command.Call) error {
	c.WriteInt(c.Publish([][]byte{c.CopyArg(1), c.CopyArg(2)}))
	return nil
}

func handleSPublish(c *command.Call) error {
	c.WriteInt(c.Publish(append(listRoutedNames(shardKind, c.Args[1:2]), c.CopyArg(2))))
	return nil
}

// Publish implements [command.Session].
func (c *call) Publish(messages [][]byte) (receivers int64) {
	for m := range slices.Chunk(messages, 2) {
		here := c.server.Hub.Deliver(c.client.bucket, m[0], m[1])
		receivers += int64(here + c.server.Messages.Publish(c.Ctx, c.client.bucket, m[0], m[1]))
	}
	return receivers
}

// publishReturned publishes the pub/sub messages that came back with the reply of a forwarded script or
// transaction.
func (c *call) publishReturned(b executor.Batch) {
	// A batch ID of 0 means that the remote node has not tried to publish the messages, so publish them here.
	// That happens if the bucket is not linearizable.
	if b.ID == 0 {
		c.Publish(b.Parts)
		return
	}
	b.Bucket = c.client.bucket
	executor.PublishBatches(c.Ctx, c.server.Hub, c.server.Messages, []executor.Batch{b})
}
