package resp

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
)

// subscriberCounts counts clients by the bucket in which they listen, and then by the channel or
// pattern to which they listen.
type subscriberCounts map[string]map[string]int64

// maxCountsBytes is the length of the longest audience that a node sends to another.
const maxCountsBytes = 16 << 20

// Audience counts clients of this node for another one, which sends the words behind PUBSUB. The
// answer is empty if it would be too long.
func (h *Hub) Audience(words []byte) []byte {
	p, err := DecodeProcedure(words)
	if err != nil {
		return subscriberCounts{}.encode()
	}
	b := h.countSubscribers(p.Args).encode()
	if len(b) > maxCountsBytes {
		return nil
	}
	return b
}

const errTooManyChannels = Error("OOM a node has too many channels to list: give PUBSUB CHANNELS a pattern that fewer match")

// countSubscribers counts the clients of this node that the words behind PUBSUB ask for. Words of a later
// release find nobody.
func (h *Hub) countSubscribers(words [][]byte) subscriberCounts {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := subscriberCounts{}
	switch Lower(words[0]) {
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
		if len(words) > 1 && CheckPattern(words[1]) != nil { // release 0.3 forwards any pattern
			break
		}
		for name, clients := range h.subscribers[0] {
			if len(words) == 1 || Match(words[1], []byte(name)) {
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
	for _, b := range c.server.Messages.Audiences(c.Ctx, Procedure{Args: c.Args[1:]}.Encode()) {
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
		return ErrSyntax
	}
	if len(c.Args) == 3 {
		if err := CheckPattern(c.Args[2]); err != nil {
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
