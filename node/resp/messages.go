package resp

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
)

var messageCommands = []command{
	{
		name: "psubscribe", syntax: "pattern [pattern ...]", arity: -2, flags: pubsub | noScript, run: onConnection(subscribe(true)),
		summary: "Has messages come of all channels that match.",
	},
	{
		name: "publish", syntax: "channel message", arity: 3, flags: pubsub | fast | asWriter, run: publish,
		summary: "Sends a message to all who listen to a channel.",
		differs: "A message reaches clients of all live nodes, each once at most, if their token may read the database on which it is sent. " +
			"Scripts send theirs once their changes are stored, and are answered 0.",
	},
	{
		name: "pubsub", arity: -2, summary: "Tells who listens.",
		subs: []command{
			{
				name: "channels", syntax: "[pattern]", arity: -2, flags: pubsub, run: onConnection(listChannels),
				summary: "Lists the channels to which clients of all nodes listen.",
			},
			{name: "numpat", arity: 2, flags: pubsub, run: onConnection(countPatterns), summary: "Counts the patterns of the clients of all nodes."},
			{
				name: "numsub", syntax: "[channel [channel ...]]", arity: -2, flags: pubsub, run: onConnection(countListeners),
				summary: "Counts the clients of all nodes that listen to channels.",
			},
		},
	},
	{
		name: "punsubscribe", syntax: "[pattern [pattern ...]]", arity: -1, flags: pubsub | noScript, run: onConnection(unsubscribe(true)),
		summary: "Ends what PSUBSCRIBE began.",
	},
	{
		name: "subscribe", syntax: "channel [channel ...]", arity: -2, flags: pubsub | noScript, run: onConnection(subscribe(false)),
		summary: "Has the messages of channels come.",
	},
	{
		name: "unsubscribe", syntax: "[channel [channel ...]]", arity: -1, flags: pubsub | noScript, run: onConnection(unsubscribe(false)),
		summary: "Ends what SUBSCRIBE began.",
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
	mu        sync.Mutex
	listeners [2]map[string]map[*client]struct{} // of channels, and of patterns

	delivered recentIDs // of batches
}

// NewHub returns a hub to which nobody listens.
func NewHub() *Hub {
	return &Hub{listeners: [2]map[string]map[*client]struct{}{{}, {}}}
}

// Deliver gives a message to the clients of this node who listen and may read the bucket, and
// returns how many they are.
func (h *Hub) Deliver(bucket string, channel, message []byte) (receivers int) {
	return h.deliver(bucket, channel, message, "")
}

// deliver is [Hub.Deliver] for channels, and for the patterns that begin with patternPrefix.
func (h *Hub) deliver(bucket string, channel, message []byte, patternPrefix string) (receivers int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	m := &mail{bucket: bucket, channel: channel, message: message, letters: map[form]*letter{}}
	defer m.done()
	for c := range h.listeners[0][string(channel)] {
		receivers += m.to(c, form{})
	}
	for pattern, listeners := range h.listeners[1] {
		if !strings.HasPrefix(pattern, patternPrefix) || !match([]byte(pattern), channel) {
			continue
		}
		for c := range listeners {
			receivers += m.to(c, form{pattern: pattern, matched: true})
		}
	}
	return receivers
}

// mail is a message on its way to several clients.
type mail struct {
	bucket           string
	channel, message []byte
	letters          map[form]*letter // nil: there is no room for it
}

// form is what makes a message differ from client to client.
type form struct {
	resp3   bool
	matched bool // the client listens to a pattern
	pattern string
}

// to sends the message to a client, and returns 1 if it will get it.
func (m *mail) to(c *client, f form) int {
	if !c.hears(m.bucket) || c.isCutOff() { // a client with many patterns would cost a copy of the message for each
		return 0
	}
	f.resp3 = c.told.Load().resp3
	l, made := m.letters[f]
	if !made {
		l = c.server.newLetter(m.written(f))
		m.letters[f] = l
	}
	if l == nil {
		c.pushes.mu.Lock()
		defer c.pushes.mu.Unlock()
		c.cut()
		return 0
	}
	if !c.push(l) {
		return 0
	}
	return 1
}

func (m *mail) written(f form) []byte {
	r := reply{resp3: f.resp3}
	if f.matched {
		r.push(4)
		r.text("pmessage")
		r.text(f.pattern)
	} else {
		r.push(3)
		r.text("message")
	}
	r.bulk(m.channel)
	r.bulk(m.message)
	return r.b
}

func (m *mail) done() {
	for _, l := range m.letters {
		if l != nil {
			l.done()
		}
	}
}

func (h *Hub) change(c *client, kind int, name string, listens bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.listeners[kind]
	c.listener = c.visitor
	if listens {
		c.listensIn = c.bucket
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

// recognize has the hub go by the token that a client shows now.
func (h *Hub) recognize(c *client) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c.listener = c.visitor
}

// hears reports whether a client may hear messages of a bucket. It cuts off one that could not
// begin to listen any more: it may send nothing by which that would be noticed. It is called with
// the hub's lock held.
func (c *client) hears(bucket string) bool {
	if (c.here || c.welcomed() == nil) && c.listener.Sees(c.listensIn) {
		return c.listener.Sees(bucket)
	}
	_ = c.raw.Close()
	return false
}

func kindOfChannel(patterns bool) int {
	if patterns {
		return 1
	}
	return 0
}

// maxChannels bounds to how much a client listens.
const maxChannels = 10_000

func subscribe(patterns bool) func(*call) error {
	kind, word := kindOfChannel(patterns), []string{"subscribe", "psubscribe"}[kindOfChannel(patterns)]
	return func(c *call) error {
		if len(c.client.listens[0])+len(c.client.listens[1])+len(c.args) > maxChannels {
			return failf("a connection listens to at most %d channels: use PSUBSCRIBE", maxChannels)
		}
		if err := c.reserveSubscriptions(patterns); err != nil {
			return err
		}
		c.server.notices.heed(c.ctx, c.args[1:], patterns)
		// No message comes before the answer.
		return c.client.together(func() {
			for i := 1; i < len(c.args); i++ {
				name := c.word(i)
				if c.client.listens[kind] == nil {
					c.client.listens[kind] = map[string]struct{}{}
				}
				if _, again := c.client.listens[kind][name]; again {
					c.server.release(subscriptionBytes(name))
				}
				c.client.listens[kind][name] = struct{}{}
				c.server.Hub.change(c.client, kind, name, true)
				c.listening(word, name)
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
	for _, name := range c.args[1:] {
		if size += subscriptionBytes(name); !patterns {
			continue
		}
		if err := checkPattern(name); err != nil {
			return err
		}
	}
	if size == 0 {
		return nil
	}
	return c.server.reserve(size)
}

// unsubscribe ends one subscription, if the client has it.
func (c *client) unsubscribe(kind int, name string) {
	if _, has := c.listens[kind][name]; has {
		c.server.release(subscriptionBytes(name))
	}
	delete(c.listens[kind], name)
	c.server.Hub.change(c, kind, name, false)
}

// isCutOff reports whether the client was disconnected because it fell behind with its messages.
func (c *client) isCutOff() bool {
	c.pushes.mu.Lock()
	defer c.pushes.mu.Unlock()
	return c.pushes.over
}

func unsubscribe(patterns bool) func(*call) error {
	kind, word := kindOfChannel(patterns), []string{"unsubscribe", "punsubscribe"}[kindOfChannel(patterns)]
	return func(c *call) error {
		var names []string
		for i := 1; i < len(c.args); i++ {
			names = append(names, c.word(i))
		}
		if len(c.args) == 1 {
			names = slices.Sorted(maps.Keys(c.client.listens[kind]))
		}
		for _, name := range names {
			c.client.unsubscribe(kind, name)
			c.listening(word, name)
		}
		if len(names) == 0 {
			c.push(3)
			c.text(word)
			c.null()
			c.int(c.client.listening())
		}
		return nil
	}
}

func (c *call) listening(word, name string) {
	c.push(3)
	c.text(word)
	c.text(name)
	c.int(c.client.listening())
}

// listening is to how many channels and patterns the client listens.
func (c *client) listening() int64 { return int64(len(c.listens[0]) + len(c.listens[1])) }

// deaf ends all that the client listens to.
func (c *client) deaf() {
	for kind, names := range c.listens {
		for name := range names {
			c.unsubscribe(kind, name)
		}
		c.listens[kind] = nil
	}
}

func publish(c *Call) error {
	c.int(c.publish([][]byte{c.value(1), c.value(2)}))
	return nil
}

// publish sends messages, each behind its channel, and returns how many clients got them.
func (c *call) publish(messages [][]byte) (receivers int64) {
	for m := range slices.Chunk(messages, 2) {
		here := c.server.Hub.Deliver(c.client.bucket, m[0], m[1])
		receivers += int64(here + c.server.Messages.Publish(c.ctx, c.client.bucket, m[0], m[1]))
	}
	return receivers
}
