package resp

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
)

var pubSubCommands = []Spec{
	{
		Name: "psubscribe", Syntax: "pattern [pattern ...]", Arity: -2, Flags: PubSub | NoScript, Run: onConnection(subscribeHandler(true)),
		Summary: "Has messages come of all channels that match.",
	},
	{
		Name: "publish", Syntax: "channel message", Arity: 3, Flags: PubSub | Fast | NeedsWrite, Run: handlePublish,
		Summary: "Sends a message to all who listen to a channel.",
		Differs: "A message reaches clients of all live nodes, each once at most, if their token may read the database on which it is sent. " +
			"Scripts send theirs once their changes are stored, and are answered 0.",
	},
	{
		Name: "pubsub", Arity: -2, Summary: "Tells who listens.",
		Subcommands: []Spec{
			{
				Name: "channels", Syntax: "[pattern]", Arity: -2, Flags: PubSub, Run: onConnection(handlePubSubChannels),
				Summary: "Lists the channels to which clients of all nodes listen.",
			},
			{Name: "numpat", Arity: 2, Flags: PubSub, Run: onConnection(handlePubSubNumPat), Summary: "Counts the patterns of the clients of all nodes."},
			{
				Name: "numsub", Syntax: "[channel [channel ...]]", Arity: -2, Flags: PubSub, Run: onConnection(handlePubSubNumSub),
				Summary: "Counts the clients of all nodes that listen to channels.",
			},
		},
	},
	{
		Name: "punsubscribe", Syntax: "[pattern [pattern ...]]", Arity: -1, Flags: PubSub | NoScript, Run: onConnection(unsubscribeHandler(true)),
		Summary: "Ends what PSUBSCRIBE began.",
	},
	{
		Name: "subscribe", Syntax: "channel [channel ...]", Arity: -2, Flags: PubSub | NoScript, Run: onConnection(subscribeHandler(false)),
		Summary: "Has the messages of channels come.",
	},
	{
		Name: "unsubscribe", Syntax: "[channel [channel ...]]", Arity: -1, Flags: PubSub | NoScript, Run: onConnection(unsubscribeHandler(false)),
		Summary: "Ends what SUBSCRIBE began.",
	},
}

// Messages reaches the clients of the other live nodes.
type Messages interface {
	// Publish has the nodes deliver a message, and returns how many clients got it. The message
	// is of the bucket whose database the sender uses: channels have none.
	Publish(ctx context.Context, bucket string, channel, message []byte) int
	// PublishBatches has the nodes deliver the batches in order, and returns when they have replied or timed out.
	PublishBatches(ctx context.Context, batches []Batch)
	// Audiences returns what [Hub.Audience] of each node that answers makes of the words.
	Audiences(ctx context.Context, words []byte) [][]byte
}

// Hub knows which clients of a node listen to which channels. It is safe for concurrent
// use.
type Hub struct {
	mu          sync.Mutex
	subscribers [2]map[string]map[*client]struct{} // of channels, and of patterns

	delivered recentIDs // of batches
}

// NewHub returns a hub to which nobody listens.
func NewHub() *Hub {
	return &Hub{subscribers: [2]map[string]map[*client]struct{}{{}, {}}}
}

// Deliver gives a message to the clients of this node who listen and may read the bucket, and
// returns how many they are.
func (h *Hub) Deliver(bucket string, channel, message []byte) (receivers int) {
	return h.deliverMatching(bucket, channel, message, "")
}

// deliverMatching is [Hub.Deliver] for channels, and for the patterns that begin with patternPrefix.
func (h *Hub) deliverMatching(bucket string, channel, message []byte, patternPrefix string) (receivers int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	m := &delivery{bucket: bucket, channel: channel, message: message, encoded: map[messageFormat]*sharedMessage{}}
	defer m.releaseAll()
	for c := range h.subscribers[0][string(channel)] {
		receivers += m.sendTo(c, messageFormat{})
	}
	for pattern, listeners := range h.subscribers[1] {
		if !strings.HasPrefix(pattern, patternPrefix) || !Match([]byte(pattern), channel) {
			continue
		}
		for c := range listeners {
			receivers += m.sendTo(c, messageFormat{pattern: pattern, matched: true})
		}
	}
	return receivers
}

// delivery is a message on its way to several clients.
type delivery struct {
	bucket           string
	channel, message []byte
	encoded          map[messageFormat]*sharedMessage // nil: there is no room for it
}

// messageFormat is what makes a message differ from client to client.
type messageFormat struct {
	resp3   bool
	matched bool // the client listens to a pattern
	pattern string
}

// sendTo sends the message to a client, and returns 1 if it will get it.
func (m *delivery) sendTo(c *client, f messageFormat) int {
	if !c.mayReceive(m.bucket) || c.isCutOff() { // a client with many patterns would cost a copy of the message for each
		return 0
	}
	f.resp3 = c.info.Load().resp3
	l, made := m.encoded[f]
	if !made {
		l = c.server.newSharedMessage(m.encode(f))
		m.encoded[f] = l
	}
	if l == nil {
		c.pushes.mu.Lock()
		defer c.pushes.mu.Unlock()
		c.dropSubscriber()
		return 0
	}
	if !c.enqueuePush(l) {
		return 0
	}
	return 1
}

func (m *delivery) encode(f messageFormat) []byte {
	r := Reply{RESP3: f.resp3}
	if f.matched {
		r.WritePush(4)
		r.WriteText("pmessage")
		r.WriteText(f.pattern)
	} else {
		r.WritePush(3)
		r.WriteText("message")
	}
	r.WriteBulk(m.channel)
	r.WriteBulk(m.message)
	return r.Buf
}

func (m *delivery) releaseAll() {
	for _, l := range m.encoded {
		if l != nil {
			l.release()
		}
	}
}

func (h *Hub) setSubscribed(c *client, kind int, name string, listens bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.subscribers[kind]
	c.hubVisitor = c.visitor
	if listens {
		c.subscriptionBucket = c.bucket
		if all[name] == nil {
			all[name] = map[*client]struct{}{}
		}
		all[name][c] = struct{}{}
		return
	}
	delete(all[name], c)
	if len(all[name]) == 0 {
		delete(all, name)
	}
}

// updateVisitor has the hub go by the token that a client shows now.
func (h *Hub) updateVisitor(c *client) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c.hubVisitor = c.visitor
}

// mayReceive reports whether a client may hear messages of a bucket. It cuts off one that could not
// begin to listen any more: it may send nothing by which that would be noticed. It is called with
// the hub's lock held.
func (c *client) mayReceive(bucket string) bool {
	if (c.isLocal || c.checkRemoteAccess() == nil) && c.hubVisitor.Sees(c.subscriptionBucket) {
		return c.hubVisitor.Sees(bucket)
	}
	_ = c.raw.Close()
	return false
}

func subscriptionKind(patterns bool) int {
	if patterns {
		return 1
	}
	return 0
}

// maxChannels bounds to how much a client listens.
const maxChannels = 10_000

func subscribeHandler(patterns bool) func(*call) error {
	kind, word := subscriptionKind(patterns), []string{"subscribe", "psubscribe"}[subscriptionKind(patterns)]
	return func(c *call) error {
		if len(c.client.subscriptions[0])+len(c.client.subscriptions[1])+len(c.Args) > maxChannels {
			return Errorf("a connection listens to at most %d channels: use PSUBSCRIBE", maxChannels)
		}
		if err := c.reserveSubscriptions(patterns); err != nil {
			return err
		}
		c.server.notifier.Subscribe(c.Ctx, c.Args[1:], patterns)
		// No message comes before the answer.
		return c.client.flushBeforePushes(func() {
			for i := 1; i < len(c.Args); i++ {
				name := c.Text(i)
				if c.client.subscriptions[kind] == nil {
					c.client.subscriptions[kind] = map[string]struct{}{}
				}
				if _, again := c.client.subscriptions[kind][name]; again {
					c.server.releaseMemory(subscriptionBytes(name))
				}
				c.client.subscriptions[kind][name] = struct{}{}
				c.server.Hub.setSubscribed(c.client, kind, name, true)
				c.writeSubscriptionReply(word, name)
			}
		})
	}
}

// subscriptionBytes returns how much of redis-memory a subscription takes. Names of ordinary length are free, because
// maxChannels limits their number.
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
		if err := CheckPattern(name); err != nil {
			return err
		}
	}
	if size == 0 {
		return nil
	}
	return c.server.reserveMemory(size)
}

// removeSubscription ends one subscription, if the client has it.
func (c *client) removeSubscription(kind int, name string) {
	if _, has := c.subscriptions[kind][name]; has {
		c.server.releaseMemory(subscriptionBytes(name))
	}
	delete(c.subscriptions[kind], name)
	c.server.Hub.setSubscribed(c, kind, name, false)
}

// isCutOff reports whether the client was disconnected because it fell behind with its messages.
func (c *client) isCutOff() bool {
	c.pushes.mu.Lock()
	defer c.pushes.mu.Unlock()
	return c.pushes.closed
}

func unsubscribeHandler(patterns bool) func(*call) error {
	kind, word := subscriptionKind(patterns), []string{"unsubscribe", "punsubscribe"}[subscriptionKind(patterns)]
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
			c.writeSubscriptionReply(word, name)
		}
		if len(names) == 0 {
			c.WritePush(3)
			c.WriteText(word)
			c.WriteNull()
			c.WriteInt(c.client.subscriptionCount())
		}
		return nil
	}
}

func (c *call) writeSubscriptionReply(word, name string) {
	c.WritePush(3)
	c.WriteText(word)
	c.WriteText(name)
	c.WriteInt(c.client.subscriptionCount())
}

// subscriptionCount is to how many channels and patterns the client listens.
func (c *client) subscriptionCount() int64 {
	return int64(len(c.subscriptions[0]) + len(c.subscriptions[1]))
}

// unsubscribeAll ends all that the client listens to.
func (c *client) unsubscribeAll() {
	for kind, names := range c.subscriptions {
		for name := range names {
			c.removeSubscription(kind, name)
		}
		c.subscriptions[kind] = nil
	}
}

func handlePublish(c *Call) error {
	c.WriteInt(c.Publish([][]byte{c.CopyArg(1), c.CopyArg(2)}))
	return nil
}

// Publish sends messages, each behind its channel, and returns how many clients got them.
func (c *call) Publish(messages [][]byte) (receivers int64) {
	for m := range slices.Chunk(messages, 2) {
		here := c.server.Hub.Deliver(c.client.bucket, m[0], m[1])
		receivers += int64(here + c.server.Messages.Publish(c.Ctx, c.client.bucket, m[0], m[1]))
	}
	return receivers
}
