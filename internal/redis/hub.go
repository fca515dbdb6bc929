package redis

import (
	"bytes"
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/pubsub"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/keyspace"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// Messages sends pub/sub messages and queries to the other live nodes.
type Messages interface {
	// Publish sends a message to the subscribers on all nodes, and returns the number of receivers. All
	// databases share the same channels. The sender's bucket is used only to decide which clients may receive
	// the message.
	Publish(ctx context.Context, bucket string, channel, message []byte) int
	// PublishBatches has the other nodes deliver batches of pub/sub messages in order, and returns when they
	// have replied or timed out.
	PublishBatches(ctx context.Context, batches []executor.Batch)
	// SubscriberCounts calls [Hub.Audience] on the other nodes and returns the results of those that reply.
	SubscriberCounts(ctx context.Context, args []byte) [][]byte
	// Introduce returns once the other nodes know that this node is running, or have timed out.
	Introduce(ctx context.Context)
	// Revoke ends the promises that [Hub.Promise] has made to a node.
	Revoke(ctx context.Context, at kv.NodeID) error
}

// Hub tracks the subscriptions of this node's clients and delivers messages to them. It is safe for
// concurrent use.
type Hub struct {
	mu          sync.Mutex
	subscribers [subscriptionKinds]map[string]map[*client]struct{} // subscribers by kind and name

	announced pubsub.Subscriptions // also counts the subscriptions that are about to be acknowledged
	delivered recentIDs            // IDs of recently delivered message batches, to drop duplicates
}

// countChannels returns how many channels and patterns have subscribers on this node.
func (h *Hub) countChannels() (channels, patterns int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.subscribers[channelKind]), len(h.subscribers[patternKind])
}

// NewHub returns a hub without subscribers.
func NewHub() *Hub {
	return &Hub{subscribers: [subscriptionKinds]map[string]map[*client]struct{}{{}, {}, {}}}
}

// Promise tells a node which channels may have subscribers here. See [pubsub.Subscriptions.Promise].
func (h *Hub) Promise(to kv.NodeID) pubsub.Filter { return h.announced.Promise(to) }

// Deliver sends a message to this node's subscribers that may read the bucket, and returns their number.
func (h *Hub) Deliver(bucket string, channel, message []byte) (receivers int) {
	return h.deliverMatching(bucket, channel, message, "")
}

// deliverMatching is like [Hub.Deliver], but ignores pattern subscriptions that do not begin with
// patternPrefix.
func (h *Hub) deliverMatching(bucket string, channel, message []byte, patternPrefix string) (receivers int) {
	return h.deliverFiltered(bucket, channel, message, func(pattern string) bool { return strings.HasPrefix(pattern, patternPrefix) })
}

// deliverFiltered is like [Hub.Deliver], but ignores the pattern subscriptions that accepts rejects.
func (h *Hub) deliverFiltered(bucket string, channel, message []byte, accepts func(pattern string) bool) (receivers int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	m := &delivery{bucket: bucket, channel: channel, message: message, encoded: map[messageFormat]*sharedMessage{}}
	defer m.releaseAll()
	if name, isShard := bytes.CutPrefix(channel, []byte(shardMarker)); isShard {
		m.channel = name
		for c := range h.subscribers[shardKind][string(name)] {
			receivers += m.sendTo(c, messageFormat{isShard: true})
		}
		return receivers
	}
	for c := range h.subscribers[channelKind][string(channel)] {
		receivers += m.sendTo(c, messageFormat{})
	}
	for pattern, listeners := range h.subscribers[patternKind] {
		if !accepts(pattern) || !proto.Match([]byte(pattern), channel) {
			continue
		}
		for c := range listeners {
			receivers += m.sendTo(c, messageFormat{pattern: pattern, matched: true})
		}
	}
	return receivers
}

// DeliverOnce calls [Hub.Deliver] for each message of a [Batch], unless the hub has recently delivered a
// batch with that id.
func (h *Hub) DeliverOnce(id uint64, bucket string, parts [][]byte) {
	if !h.delivered.addIfNew(id) {
		return
	}
	for m := range slices.Chunk(parts, 2) {
		h.Deliver(bucket, m[0], m[1])
	}
}

// recentIDs remembers at least the last maxRecentIDs ids. The zero value is an empty set. It is safe for
// concurrent use.
type recentIDs struct {
	mu           sync.Mutex
	newer, older map[uint64]struct{}
}

// addIfNew records an id and reports whether it was new.
func (r *recentIDs) addIfNew(id uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, newer := r.newer[id]
	if _, older := r.older[id]; newer || older {
		return false
	}
	if r.newer == nil || len(r.newer) == maxRecentIDs {
		r.newer, r.older = map[uint64]struct{}{}, r.newer
	}
	r.newer[id] = struct{}{}
	return true
}

// maxRecentIDs is how many IDs of pub/sub batches are remembered to drop duplicates. It exceeds the number of
// batches that a cluster publishes while one request is being retried.
const maxRecentIDs = 1 << 16

// delivery is one message that is being sent to several clients. It encodes the message once per format.
type delivery struct {
	bucket           string
	channel, message []byte
	encoded          map[messageFormat]*sharedMessage // the message in each format; nil if there was no memory to encode it
}

// sendTo queues the message for a client. It returns 1 if the message was queued, and 0 otherwise.
func (m *delivery) sendTo(c *client, f messageFormat) int {
	if !c.mayReceive(m.bucket) || c.isDropped() { // check first, to avoid encoding the message for a disconnected client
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
	r := proto.Reply{RESP3: f.resp3}
	switch {
	case f.matched:
		r.WritePush(4)
		r.WriteText("pmessage")
		r.WriteText(f.pattern)
	case f.isShard:
		r.WritePush(3)
		r.WriteText("smessage")
	default:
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

// messageFormat holds the properties of a subscription that affect how a message is encoded.
type messageFormat struct {
	resp3   bool
	isShard bool
	matched bool // the message matched a pattern subscription (PSUBSCRIBE)
	pattern string
}

// setSubscribed adds or removes a client's subscription of the given kind.
func (h *Hub) setSubscribed(c *client, kind int, name string, subscribed bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.subscribers[kind]
	c.hubVisitor, c.isSubscriber = c.visitor, c.subscriptionCount() > 0
	if subscribed {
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

// disconnectShardSubscribers closes the connections that subscribe to one of the selected shard channels.
func (h *Hub) disconnectShardSubscribers(selects func(channel string) bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for channel, clients := range h.subscribers[shardKind] {
		if selects(channel) {
			for c := range clients {
				c.Abort()
			}
		}
	}
}

// updateVisitor gives the hub a copy of the client's authorization state, so that pub/sub permissions follow
// the client's latest token.
func (h *Hub) updateVisitor(c *client) {
	h.mu.Lock()
	defer h.mu.Unlock()
	c.hubVisitor = c.visitor
}

// hasKeyspaceSubscribers reports whether a client has subscribed to keyspace notifications for a database.
func (h *Hub) hasKeyspaceSubscribers(db int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for kind, names := range h.subscribers[:shardKind] {
		for name := range names {
			if keyspace.Matches(name, kind == patternKind, db) {
				return true
			}
		}
	}
	return false
}

// mayReceive reports whether a client may receive messages published in a bucket. It also disconnects a
// client that has lost the permission to subscribe. That check cannot wait for the client's next command,
// because a subscriber may never send one. The caller must hold Hub.mu.
func (c *client) mayReceive(bucket string) bool {
	switch {
	case c.checkEncryption(&c.hubVisitor) != nil:
	case c.server.isSentinelPort && c.hubVisitor.Authenticate() == nil:
		return true
	case c.hubVisitor.CanRead(c.subscriptionBucket):
		return c.hubVisitor.CanRead(bucket)
	}
	_ = c.raw.Close()
	return false
}

// subscriberCounts holds numbers of subscribers, indexed by the bucket that the subscribers have selected,
// and then by channel or pattern.
type subscriberCounts map[string]map[string]int64

// maxCountsBytes limits the encoded subscriberCounts that one node sends to another.
const maxCountsBytes = 16 << 20

// Audience returns this node's subscriber counts to another node that is running a PUBSUB command. args
// encodes the command's arguments after the word PUBSUB. The result is empty if it would be too large.
func (h *Hub) Audience(args []byte) []byte {
	p, err := executor.DecodeProcedure(args)
	if err != nil {
		return subscriberCounts{}.encode()
	}
	b := h.countSubscribers(p.Args).encode()
	if len(b) > maxCountsBytes {
		return nil
	}
	return b
}

const errTooManyChannels = proto.Error("OOM a node has too many channels to list: give PUBSUB CHANNELS a more specific pattern")

// countSubscribers counts this node's subscribers for the arguments that follow PUBSUB. An unknown
// subcommand, which a later release might send, finds none.
func (h *Hub) countSubscribers(args [][]byte) subscriberCounts {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := subscriberCounts{}
	channels := h.subscribers[channelKind]
	subcommand, isShard := strings.CutPrefix(command.Lower(args[0]), "shard")
	if isShard {
		channels = h.subscribers[shardKind]
	}
	switch subcommand {
	case "numsub":
		counted := map[string]bool{}
		for _, name := range args[1:] {
			if clients := channels[string(name)]; len(clients) > 0 && !counted[string(name)] {
				counted[string(name)] = true
				found.addClients(string(name), clients)
			}
		}
	case "numpat":
		for pattern, clients := range h.subscribers[patternKind] {
			found.addClients(pattern, clients)
		}
	case "channels":
		found.addMatching(channels, args[1:])
	}
	return found
}

// addMatching counts the subscribers of the channels that match the optional pattern.
func (a subscriberCounts) addMatching(channels map[string]map[*client]struct{}, pattern [][]byte) {
	if len(pattern) > 0 && proto.CheckPattern(pattern[0]) != nil { // the pattern comes from another node
		return
	}
	for name, clients := range channels {
		if len(pattern) == 0 || proto.Match(pattern[0], []byte(name)) {
			a.addClients(name, clients)
		}
	}
}

// addClients counts the given clients as subscribers of name.
func (a subscriberCounts) addClients(name string, clients map[*client]struct{}) {
	for c := range clients {
		if a[c.subscriptionBucket] == nil {
			a[c.subscriptionBucket] = map[string]int64{}
		}
		a[c.subscriptionBucket][name]++
	}
}

func (a subscriberCounts) encode() []byte {
	b := binary.AppendUvarint(nil, uint64(len(a)))
	for bucket, names := range a {
		b = binary.AppendUvarint(wire.AppendString(b, bucket), uint64(len(names)))
		for name, n := range names {
			b = binary.AppendUvarint(wire.AppendString(b, name), uint64(n))
		}
	}
	return b
}

func decodeSubscriberCounts(b []byte) (subscriberCounts, error) {
	if len(b) == 0 {
		return nil, errTooManyChannels
	}
	rd, a := wire.NewReader(b), subscriberCounts{}
	for range rd.Count(2, maxCountsBytes) {
		bucket, names := rd.String(maxCountsBytes), map[string]int64{}
		for range rd.Count(2, maxCountsBytes) {
			name := rd.String(maxCountsBytes)
			names[name] = int64(rd.Uvarint())
		}
		a[bucket] = names
	}
	return a, rd.Close()
}

// countClusterSubscribers returns the number of subscribers for each channel or pattern that the PUBSUB command selects. It
// counts only subscribers whose database the requesting client may read. A cluster client adds up the counts of all nodes, and
// so gets only those of this node.
func (c *call) countClusterSubscribers() (map[string]int64, error) {
	all := []subscriberCounts{c.server.Hub.countSubscribers(c.Args[1:])}
	var others [][]byte
	if !c.client.isClusterClient() {
		others = c.server.Messages.SubscriberCounts(c.Ctx, executor.Procedure{Args: c.Args[1:]}.Encode())
	}
	for _, b := range others {
		if err := c.client.reserveMemory(len(b)); err != nil {
			return nil, err
		}
		a, err := decodeSubscriberCounts(b)
		if err != nil {
			return nil, err
		}
		all = append(all, a)
	}
	seen := map[string]int64{}
	for _, a := range all {
		for bucket, names := range a {
			if !c.client.visitor.CanRead(bucket) {
				continue
			}
			for name, n := range names {
				seen[name] += n
			}
		}
	}
	return seen, nil
}

func handlePubSubChannels(c *call) error {
	if len(c.Args) > 3 {
		return proto.ErrSyntax
	}
	if len(c.Args) == 3 {
		if err := proto.CheckPattern(c.Args[2]); err != nil {
			return err
		}
	}
	all, err := c.countClusterSubscribers()
	c.WriteTexts(slices.Sorted(maps.Keys(all)))
	return err
}

func handlePubSubNumPat(c *call) error {
	all, err := c.countClusterSubscribers()
	c.WriteInt(int64(len(all)))
	return err
}

func handlePubSubNumSub(c *call) error {
	all, err := c.countClusterSubscribers()
	c.WriteArray(2 * (len(c.Args) - 2))
	for _, name := range c.Args[2:] {
		c.WriteBulk(name)
		c.WriteInt(all[string(name)])
	}
	return err
}
