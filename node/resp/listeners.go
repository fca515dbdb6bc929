package resp

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/starling-kv/starling/internal/wire"
)

// audience counts clients by the bucket in which they listen, and then by the channel or
// pattern to which they listen.
type audience map[string]map[string]int64

// maxAudience is the length of the longest audience that a node sends to another.
const maxAudience = 16 << 20

// Audience counts clients of this node for another one, which sends the words behind PUBSUB. The
// answer is empty if it would be too long.
func (h *Hub) Audience(words []byte) []byte {
	p, err := decodeProgram(words)
	if err != nil {
		return audience{}.encode()
	}
	b := h.audience(p.args).encode()
	if len(b) > maxAudience {
		return nil
	}
	return b
}

const errAudience = failure("OOM a node has too many channels to list: give PUBSUB CHANNELS a pattern that fewer match")

// audience counts the clients of this node that the words behind PUBSUB ask for. Words of a later
// release find nobody.
func (h *Hub) audience(words [][]byte) audience {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := audience{}
	switch lower(words[0]) {
	case "numsub":
		counted := map[string]bool{}
		for _, name := range words[1:] {
			if clients := h.listeners[0][string(name)]; len(clients) > 0 && !counted[string(name)] {
				counted[string(name)] = true
				found.add(string(name), clients)
			}
		}
	case "numpat":
		for pattern, clients := range h.listeners[1] {
			found.add(pattern, clients)
		}
	case "channels":
		if len(words) > 1 && checkPattern(words[1]) != nil { // release 0.3 forwards any pattern
			break
		}
		for name, clients := range h.listeners[0] {
			if len(words) == 1 || match(words[1], []byte(name)) {
				found.add(name, clients)
			}
		}
	}
	return found
}

// add counts clients that listen to name.
func (a audience) add(name string, clients map[*client]struct{}) {
	for c := range clients {
		if a[c.listensIn] == nil {
			a[c.listensIn] = map[string]int64{}
		}
		a[c.listensIn][name]++
	}
}

func (a audience) encode() []byte {
	b := binary.AppendUvarint(nil, uint64(len(a)))
	for bucket, names := range a {
		b = binary.AppendUvarint(wire.AppendString(b, bucket), uint64(len(names)))
		for name, n := range names {
			b = binary.AppendUvarint(wire.AppendString(b, name), uint64(n))
		}
	}
	return b
}

func decodeAudience(b []byte) (audience, error) {
	if len(b) == 0 {
		return nil, errAudience
	}
	rd, a := wire.NewReader(b), audience{}
	for range rd.Count(2, maxAudience) {
		bucket, names := rd.String(maxAudience), map[string]int64{}
		for range rd.Count(2, maxAudience) {
			name := rd.String(maxAudience)
			names[name] = int64(rd.Uvarint())
		}
		a[bucket] = names
	}
	return a, rd.Close()
}

// listeners has all nodes count the clients that the command asks for. Clients count if the asking
// client may read the database in which they listen.
func (c *call) listeners() (map[string]int64, error) {
	all := []audience{c.server.Hub.audience(c.args[1:])}
	for _, b := range c.server.Messages.Audiences(c.ctx, program{args: c.args[1:]}.encode()) {
		if err := c.client.hold(len(b)); err != nil {
			return nil, err
		}
		a, err := decodeAudience(b)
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

func listChannels(c *call) error {
	if len(c.args) > 3 {
		return errSyntax
	}
	if len(c.args) == 3 {
		if err := checkPattern(c.args[2]); err != nil {
			return err
		}
	}
	all, err := c.listeners()
	c.texts(slices.Sorted(maps.Keys(all)))
	return err
}

func countPatterns(c *call) error {
	all, err := c.listeners()
	c.int(int64(len(all)))
	return err
}

func countListeners(c *call) error {
	all, err := c.listeners()
	c.array(2 * (len(c.args) - 2))
	for _, name := range c.args[2:] {
		c.bulk(name)
		c.int(all[string(name)])
	}
	return err
}
