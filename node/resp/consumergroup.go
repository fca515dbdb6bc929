package resp

import (
	"encoding/binary"
	"encoding/hex"
	"math"
	"slices"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// A consumer group is a second chain under the key of its stream. Its elements are the pending entries, sorted by ID, and
// its note lists the consumers. So a delivery or an acknowledgement rewrites the head and one chunk, however many entries
// are pending, and leaves no delete behind for each entry.

const (
	groupsPrefix     = "group"
	longestGroupName = 1000
	// mostDelivered bounds the entries that one command delivers, so that their pending entries fit into one step.
	mostDelivered = 10_000
	// mostConsumerBytes bounds the list of consumers, so that a full group still has room to store an acknowledgement.
	mostConsumerBytes = 128 << 10
	// unknownCount is the number of entries that a group has read if deletes in the stream hide it.
	unknownCount = -1
)

// groupPrefix begins the names of a group's records. No prefix begins with the prefix of another group.
func groupPrefix(name string) string { return groupsPrefix + hex.EncodeToString([]byte(name)) + ":" }

type consumerGroup struct {
	*row

	stream    *stream
	name      string
	delivered streamID    // the last ID that was delivered
	counted   int64       // entries up to that ID, or unknownCount
	consumers []*consumer // sorted by name

	byNumber map[uint64]*consumer // index of consumers, built by the second call of owner
	searched bool                 // owner was called before
}

type consumer struct {
	name    string
	number  uint64 // stands for the name in pending entries
	seen    int64  // Unix milliseconds
	pending int64
	oldest  streamID // no pending entry of the consumer has a lower ID, so a scan starts here
}

// pending is an entry that was delivered and not acknowledged.
type pending struct {
	id         streamID
	consumer   uint64
	delivered  int64 // Unix milliseconds
	deliveries int64
}

func (p *pending) encode() []byte {
	b := binary.AppendUvarint(p.id.append(make([]byte, 0, 24)), p.consumer)
	return binary.AppendUvarint(binary.AppendUvarint(b, uint64(p.delivered)), uint64(p.deliveries))
}

func decodePending(b []byte) pending {
	rd := wire.NewReader(b)
	return pending{readStreamID(rd), rd.Uvarint(), int64(rd.Uvarint()), int64(rd.Uvarint())}
}

// newGroup returns a group with the chain of a head, which is nil for a new group.
func (s *stream) newGroup(name string, head []byte) (g *consumerGroup, err error) {
	g = &consumerGroup{row: &row{call: s.call, key: s.key, kind: s.kind, prefix: groupPrefix(name)}, stream: s, name: name}
	g.Chain, err = chunklist.Open(head, g.read)
	return g, err
}

// consumerGroup opens a group. It returns nil if the stream has no such group.
func (s *stream) consumerGroup(name string) (*consumerGroup, error) {
	if _, listed := slices.BinarySearch(s.groups, name); !listed {
		return nil, nil //nolint:nilnil // each command has its own answer for a missing group
	}
	head := coordinator.Item{Kind: s.kind, Name: groupPrefix(name) + headName}
	got, err := s.call.look(coordinator.Look{Key: s.key, Items: []coordinator.Item{head}}, s.kind)
	if err != nil || !got.Items[0].There { // a DEL in several steps removes the groups first
		return nil, err
	}
	g, err := s.newGroup(name, got.Items[0].Data)
	if err != nil {
		return nil, err
	}
	rd := wire.NewReader(g.Note)
	g.delivered, g.counted = readStreamID(rd), int64(rd.Uvarint())-1
	for range rd.Count(1, math.MaxInt32) {
		g.consumers = append(g.consumers,
			&consumer{rd.String(mostConsumerBytes), rd.Uvarint(), int64(rd.Uvarint()), int64(rd.Uvarint()), readStreamID(rd)})
	}
	return g, rd.Close()
}

func (g *consumerGroup) note() []byte {
	b := binary.AppendUvarint(binary.AppendUvarint(g.delivered.append(nil), uint64(g.counted+1)), uint64(len(g.consumers)))
	for _, who := range g.consumers {
		b = binary.AppendUvarint(wire.AppendString(b, who.name), who.number)
		b = who.oldest.append(binary.AppendUvarint(binary.AppendUvarint(b, uint64(who.seen)), uint64(who.pending)))
	}
	return b
}

func (g *consumerGroup) store() error {
	g.Note = g.note()
	return g.row.store()
}

// find returns the position of a consumer, and the consumer if the group has it.
func (g *consumerGroup) find(name string) (int, *consumer) {
	i, found := slices.BinarySearchFunc(g.consumers, name, func(c *consumer, name string) int { return strings.Compare(c.name, name) })
	if !found {
		return i, nil
	}
	return i, g.consumers[i]
}

// owner returns the consumer of a pending entry.
func (g *consumerGroup) owner(p *pending) *consumer {
	if g.searched && g.byNumber == nil { // most commands concern one entry, and are faster without the index
		g.byNumber = make(map[uint64]*consumer, len(g.consumers))
		for _, who := range g.consumers {
			g.byNumber[who.number] = who
		}
	}
	if who := g.byNumber[p.consumer]; who != nil {
		return who
	}
	g.searched = true
	for _, who := range g.consumers {
		if who.number == p.consumer {
			return who
		}
	}
	return new(consumer) // a damaged record must not keep its entries from being acknowledged
}

// holdOwnerNames reserves memory for a reply that names the consumer of each entry. One long name may occur very often.
func (g *consumerGroup) holdOwnerNames(entries []pending) error {
	size := 0
	for i := range entries {
		size += len(g.owner(&entries[i]).name)
	}
	return g.call.Reserve(size)
}

// pendingByConsumer returns the oldest pending entries of each consumer, up to limit each, by consumer number. It walks
// over the entries once.
func (g *consumerGroup) pendingByConsumer(limit int64) (map[uint64][]pending, error) {
	var missing int64
	for _, who := range g.consumers {
		missing += min(who.pending, limit)
	}
	found := map[uint64][]pending{}
	err := g.EachFrom(chunklist.Begin(), chunklist.Back, func(_ chunklist.Place, element []byte) bool {
		if p := decodePending(element); int64(len(found[p.consumer])) < limit {
			found[p.consumer] = append(found[p.consumer], p)
			missing--
		}
		return missing > 0
	})
	return found, err
}

// meet returns a consumer, which it creates if needed, and notes that the consumer was active.
func (g *consumerGroup) meet(name string) (*consumer, error) {
	i, who := g.find(name)
	if who == nil {
		if len(g.note())+len(name) > mostConsumerBytes {
			return nil, failf("the consumers of the group take %d KiB: remove unused ones with XGROUP DELCONSUMER", mostConsumerBytes>>10)
		}
		who = &consumer{name: name}
		for _, other := range g.consumers {
			who.number = max(who.number, other.number+1)
		}
		g.consumers, g.byNumber = slices.Insert(g.consumers, i, who), nil
	}
	who.seen = g.call.now()
	return who, nil
}

// assign makes an entry pending for a consumer, and takes it from the consumer that had it.
func (g *consumerGroup) assign(who *consumer, p pending) error {
	at, old, err := g.seek(p.id)
	if err != nil {
		return err
	}
	replaced := 0
	if old != nil {
		was := decodePending(old)
		g.owner(&was).pending--
		replaced = 1
	}
	if who.pending == 0 || p.id.compare(who.oldest) < 0 {
		who.oldest = p.id
	}
	who.pending++
	p.consumer = who.number
	return g.Splice(at, replaced, p.encode())
}

// acknowledge removes a pending entry, if the group has it.
func (g *consumerGroup) acknowledge(id streamID) error {
	at, old, err := g.seek(id)
	if err != nil || old == nil {
		return err
	}
	was := decodePending(old)
	g.owner(&was).pending--
	return g.Splice(at, 1)
}

// selector chooses pending entries.
type selector struct {
	first, last streamID
	most        int64
	of          *consumer // nil: all consumers
	idle        int64     // the least milliseconds since the last delivery
}

func (g *consumerGroup) selected(s selector) (all []pending, err error) {
	left := int64(g.Len())
	if s.of != nil {
		if left = s.of.pending; s.first.compare(s.of.oldest) < 0 {
			s.first = s.of.oldest
		}
	}
	if left == 0 || s.most <= 0 {
		return nil, nil
	}
	at, _, err := g.seek(s.first)
	if err != nil {
		return nil, err
	}
	err = g.EachFrom(at, chunklist.Back, func(_ chunklist.Place, element []byte) bool {
		p := decodePending(element)
		if p.id.compare(s.last) > 0 {
			return false
		}
		if s.of == nil || p.consumer == s.of.number {
			if left--; g.idle(&p) >= s.idle {
				all = append(all, p)
			}
		}
		return left > 0 && int64(len(all)) < s.most
	})
	return all, err
}

func (g *consumerGroup) idle(p *pending) int64 { return max(0, g.call.now()-p.delivered) }

// deliver gives new entries to a consumer. The caller stores the group.
func (g *consumerGroup) deliver(name string, entries [][]byte, noAck bool) error {
	who, err := g.meet(name)
	if err != nil {
		return err
	}
	first, err := g.stream.firstID()
	for i := 0; i < len(entries) && err == nil; i++ {
		if g.delivered = idOf(entries[i]); g.counts(first) {
			g.counted++
		} else {
			g.counted = g.stream.countUpTo(g.delivered, first)
		}
		if !noAck {
			err = g.assign(who, pending{id: g.delivered, delivered: who.seen, deliveries: 1})
		}
	}
	return err
}

// redeliver returns the pending entries of a consumer. An entry that has left the stream is returned as its ID alone.
// The caller stores the group.
func (g *consumerGroup) redeliver(name string, first streamID, most int64) (entries [][]byte, err error) {
	who, err := g.meet(name)
	if err != nil {
		return nil, err
	}
	all, err := g.selected(selector{first: first, last: lastID, most: most, of: who})
	if err != nil {
		return nil, err
	}
	for _, p := range all {
		_, entry, err := g.stream.seek(p.id)
		if entry == nil {
			entry = p.id.append(nil)
		} else {
			err = g.assign(who, pending{id: p.id, delivered: who.seen, deliveries: p.deliveries + 1})
		}
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

// counts reports whether counted is known, and no delete lies ahead of the group. first is the first ID of the stream.
func (g *consumerGroup) counts(first streamID) bool {
	s := g.stream
	return g.counted != unknownCount && (s.Len() == 0 || first.compare(s.deleted) > 0 || g.delivered.compare(s.deleted) > 0)
}

// firstID returns the ID of the first entry, 0-0 if the stream is empty.
func (s *stream) firstID() (streamID, error) {
	entry, err := s.outermost(chunklist.Front)
	return idOf(entry), err
}

// countUpTo returns how many entries were ever added up to an ID, where Redis knows that, or else unknownCount.
func (s *stream) countUpTo(id, first streamID) int64 {
	trimmed := int64(s.added) - int64(s.Len())
	switch {
	case s.added == 0, id == s.last, s.Len() == 0 && id.compare(s.last) < 0:
		return int64(s.added)
	case id.compare(first) > 0, s.deleted.compare(first) >= 0:
		return unknownCount
	case id == first:
		return trimmed + 1
	}
	return trimmed
}
