package resp

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/executor"
	"github.com/starling-kv/starling/node/resp/keyspace"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Messages reaches the clients of the other live nodes.
type Messages interface {
	// Publish has the nodes deliver a message, and returns how many clients got it. The message
	// is of the bucket whose database the sender uses: channels have none.
	Publish(ctx context.Context, bucket string, channel, message []byte) int
	// PublishBatches has the nodes deliver the batches in order, and returns when they have replied or timed out.
	PublishBatches(ctx context.Context, batches []executor.Batch)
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
		if !strings.HasPrefix(pattern, patternPrefix) || !proto.Match([]byte(pattern), channel) {
			continue
		}
		for c := range listeners {
			receivers += m.sendTo(c, messageFormat{pattern: pattern, matched: true})
		}
	}
	return receivers
}

// DeliverOnce is [Hub.Deliver] for the parts of a [Batch], unless the hub has recently delivered a batch with that id.
func (h *Hub) DeliverOnce(id uint64, bucket string, parts [][]byte) {
	if !h.delivered.addIfNew(id) {
		return
	}
	for m := range slices.Chunk(parts, 2) {
		h.Deliver(bucket, m[0], m[1])
	}
}

// recentIDs remembers at least the last [maxRecentIDs] ids. The zero value is empty, and safe for concurrent use.
type recentIDs struct {
	mu           sync.Mutex
	newer, older map[uint64]struct{}
}

// addIfNew reports whether the id is new.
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

// maxRecentIDs is more batches than a cluster publishes while one request is retried.
const maxRecentIDs = 1 << 16

// delivery is a message on its way to several clients.
type delivery struct {
	bucket           string
	channel, message []byte
	encoded          map[messageFormat]*sharedMessage // nil: there is no room for it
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
	r := proto.Reply{RESP3: f.resp3}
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

// messageFormat is what makes a message differ from client to client.
type messageFormat struct {
	resp3   bool
	matched bool // the client listens to a pattern
	pattern string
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

// hasKeyspaceSubscribers reports whether a client listens to notices of a database.
func (h *Hub) hasKeyspaceSubscribers(db int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for kind, names := range h.subscribers {
		for name := range names {
			if keyspace.Matches(name, kind == 1, db) {
				return true
			}
		}
	}
	return false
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

// subscriberCounts counts clients by the bucket in which they listen, and then by the channel or
// pattern to which they listen.
type subscriberCounts map[string]map[string]int64

// maxCountsBytes is the length of the longest audience that a node sends to another.
const maxCountsBytes = 16 << 20

// Audience counts clients of this node for another one, which sends the words behind PUBSUB. The
// answer is empty if it would be too long.
func (h *Hub) Audience(words []byte) []byte {
	p, err := executor.DecodeProcedure(words)
	if err != nil {
		return subscriberCounts{}.encode()
	}
	b := h.countSubscribers(p.Args).encode()
	if len(b) > maxCountsBytes {
		return nil
	}
	return b
}

const errTooManyChannels = proto.Error("OOM a node has too many channels to list: give PUBSUB CHANNELS a pattern that fewer match")

// countSubscribers counts the clients of this node that the words behind PUBSUB ask for. Words of a later
// release find nobody.
func (h *Hub) countSubscribers(words [][]byte) subscriberCounts {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := subscriberCounts{}
	switch command.Lower(words[0]) {
	case "numsub":
		counted := map[string]bool{}
		for _, name := range words[1:] {
			if clients := h.subscribers[0][string(name)]; len(clients) > 0 && !counted[string(name)] {
				counted[string(name)] = true
				found.addClients(string(name), clients)
			}
		}
	case "numpat":
		for pattern, clients := range h.subscribers[1] {
			found.addClients(pattern, clients)
		}
	case "channels":
		if len(words) > 1 && proto.CheckPattern(words[1]) != nil { // release 0.3 forwards any pattern
			break
		}
		for name, clients := range h.subscribers[0] {
			if len(words) == 1 || proto.Match(words[1], []byte(name)) {
				found.addClients(name, clients)
			}
		}
	}
	return found
}

// addClients counts clients that listen to name.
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

// countClusterSubscribers has all nodes count the clients that the command asks for. Clients count if the asking
// client may read the database in which they listen.
func (c *call) countClusterSubscribers() (map[string]int64, error) {
	all := []subscriberCounts{c.server.Hub.countSubscribers(c.Args[1:])}
	for _, b := range c.server.Messages.Audiences(c.Ctx, executor.Procedure{Args: c.Args[1:]}.Encode()) {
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
			if !c.client.visitor.Sees(bucket) {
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
