package roster

import (
	"cmp"
	"encoding/binary"
	"maps"
	"net"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// maxHistoryEntries limits the nodes and the clients of a [listHistory], which is part of every status message.
const maxHistoryEntries = 512

// listHistory summarizes all lists of nodes that cluster clients were given, because a client may keep its list indefinitely.
// Nodes merge each other's histories, so it lasts as long as any node runs. It is immutable.
type listHistory struct {
	nodes   map[string]nodeHistory // by Redis address, which is all that a client uses
	clients map[string]clientState // by IP address; cleared when the primary changes
	gaps    map[string]listGaps    // by IP address; only for those that have received a list without some node
}

// listGaps names the nodes that the clients at an address may not know, because one of their lists lacked them.
type listGaps struct {
	version uint64
	nodes   []kv.NodeID // sorted
}

func (g listGaps) compare(other listGaps) int {
	return cmp.Or(cmp.Compare(g.version, other.version), slices.Compare(g.nodes, other.nodes))
}

type nodeHistory struct {
	first, last int // enclose all slots that the node had in any list
	isInAll     bool
}

// clientState says which node lists the keys for the clients at an address. It only increases.
type clientState byte

const (
	clientWarned       clientState = iota // the address received an error that asks for a refresh
	clientHasDeputy                       // the node that has this state lists the keys; the other nodes have clientWarned
	clientKnowsPrimary                    // the primary lists the keys
)

func (n Node) formatAddress() string { return net.JoinHostPort(n.Host, strconv.Itoa(n.Port)) }

// summarizeList returns the history that consists of only r's list, in both its forms.
func summarizeList(r *Roster) listHistory {
	h := listHistory{nodes: make(map[string]nodeHistory, len(r.Ready))}
	for _, s := range slices.Concat(r.Slots, r.AddSpareSlots()) {
		address := s.Owner.formatAddress()
		n, ok := h.nodes[address]
		if !ok {
			n = nodeHistory{first: s.First, isInAll: true}
		}
		n.first, n.last = min(n.first, s.First), max(n.last, s.Last)
		h.nodes[address] = n
	}
	return h
}

// mayHaveAssigned reports whether some list may have assigned the slot to n.
func (h listHistory) mayHaveAssigned(slot int, n Node) bool {
	if known, ok := h.nodes[n.formatAddress()]; ok {
		return known.first <= slot && slot <= known.last
	}
	return len(h.nodes) >= maxHistoryEntries
}

func (h listHistory) hasRoomFor(clientIP string) bool {
	_, isKnown := h.clients[clientIP]
	return isKnown || len(h.clients) < maxHistoryEntries
}

func (h listHistory) mergeWith(other listHistory) listHistory {
	merged := listHistory{nodes: mergeNodes(h.nodes, other.nodes), clients: make(map[string]clientState, len(h.clients))}
	maps.Copy(merged.clients, h.clients)
	for address, state := range other.clients {
		if merged.hasRoomFor(address) {
			merged.clients[address] = max(merged.clients[address], state)
		}
	}
	merged.gaps = mergeGaps(h.gaps, other.gaps)
	return merged
}

func mergeGaps(a, b map[string]listGaps) map[string]listGaps {
	merged := make(map[string]listGaps, len(a))
	maps.Copy(merged, a)
	for address, g := range b {
		if old, ok := a[address]; g.compare(old) > 0 && (ok || len(merged) < maxHistoryEntries) {
			merged[address] = g
		}
	}
	return merged
}

func (h listHistory) equals(other listHistory) bool {
	isSame := func(a, b listGaps) bool { return a.compare(b) == 0 }
	return maps.Equal(h.nodes, other.nodes) && maps.Equal(h.clients, other.clients) && maps.EqualFunc(h.gaps, other.gaps, isSame)
}

// copyForPeer returns the part of a node's history that its peers adopt, so that they do not become deputies too.
func (h listHistory) copyForPeer() listHistory {
	h.clients = maps.Clone(h.clients)
	for address, state := range h.clients {
		if state == clientHasDeputy {
			h.clients[address] = clientWarned
		}
	}
	return h
}

func mergeNodes(a, b map[string]nodeHistory) map[string]nodeHistory {
	if len(b) == 0 {
		return a
	}
	merged := make(map[string]nodeHistory, len(a))
	for address, n := range a {
		merged[address] = nodeHistory{first: n.first, last: n.last}
	}
	for address, n := range b {
		if old, ok := a[address]; ok {
			merged[address] = nodeHistory{first: min(old.first, n.first), last: max(old.last, n.last), isInAll: old.isInAll && n.isInAll}
		} else if len(merged) < maxHistoryEntries {
			merged[address] = nodeHistory{first: n.first, last: n.last, isInAll: n.isInAll && len(a) == 0}
		}
	}
	return merged
}

func (h listHistory) appendTo(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(h.nodes)))
	for address, n := range h.nodes {
		b = binary.AppendUvarint(wire.AppendString(b, address), uint64(n.first))
		b = wire.AppendBool(binary.AppendUvarint(b, uint64(n.last)), n.isInAll)
	}
	b = binary.AppendUvarint(b, uint64(len(h.clients)))
	for address, state := range h.clients {
		b = append(wire.AppendString(b, address), byte(state))
	}
	return b
}

func readHistory(rd *wire.Reader) *listHistory {
	h := &listHistory{nodes: map[string]nodeHistory{}, clients: map[string]clientState{}}
	for range rd.Count(1, maxHistoryEntries) {
		address := rd.String(maxText)
		h.nodes[address] = nodeHistory{first: int(rd.Uvarint()), last: int(rd.Uvarint()), isInAll: rd.Bool()}
	}
	for range rd.Count(1, maxHistoryEntries) {
		address := rd.String(maxText)
		h.clients[address] = clientState(rd.Byte())
	}
	return h
}

// appendGaps encodes the part of the history that release 0.6 does not know.
func (h listHistory) appendGaps(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(h.gaps)))
	for address, g := range h.gaps {
		b = binary.AppendUvarint(binary.AppendUvarint(wire.AppendString(b, address), g.version), uint64(len(g.nodes)))
		for _, id := range g.nodes {
			b = binary.AppendUvarint(b, uint64(id))
		}
	}
	return b
}

func readGaps(rd *wire.Reader) map[string]listGaps {
	gaps := map[string]listGaps{}
	for range rd.Count(1, maxHistoryEntries) {
		address, g := rd.String(maxText), listGaps{version: rd.Uvarint()}
		for range rd.Count(1, SlotCount) {
			g.nodes = append(g.nodes, kv.NodeID(rd.Uvarint()))
		}
		gaps[address] = g
	}
	return gaps
}

// RecordList notes that a client receives r's list of nodes. The other nodes know this once the roster is settled.
func (t *Tracker) RecordList(r *Roster, clientIP string) {
	added := summarizeList(r)
	t.mu.Lock()
	defer t.mu.Unlock()
	// A primary of release 0.6 does not report its listings, so a refresh has to stand in for them.
	if _, isKnown := t.history.clients[clientIP]; isKnown && t.hasOldPeer() && r.Primary.ID == t.own.primary {
		added.clients = map[string]clientState{clientIP: clientKnowsPrimary}
	}
	old := t.history.gaps[clientIP]
	if nodes := t.findGaps(r, clientIP); !slices.Equal(nodes, old.nodes) {
		added.gaps = map[string]listGaps{clientIP: {version: old.version + 1, nodes: nodes}}
	}
	t.announceHistory(added)
}

// findGaps returns the nodes that an address may not know once it has received r's list. It requires t.mu.
func (t *Tracker) findGaps(r *Roster, clientIP string) (nodes []kv.NodeID) {
	_, wasWarned := t.history.clients[clientIP]
	for _, id := range t.history.gaps[clientIP].nodes {
		if isMember := t.peers[id] != nil || id == r.Self.ID; isMember && (id != r.Primary.ID || !wasWarned) {
			nodes = append(nodes, id)
		}
	}
	for id, p := range t.peers {
		mayHaveSlots := !p.hasReplied || p.status.node.Mode == clusterMode
		if mayHaveSlots && !slices.ContainsFunc(r.Ready, func(n Node) bool { return n.ID == id }) {
			nodes = append(nodes, id)
		}
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

// announceHistory requires t.mu.
func (t *Tracker) announceHistory(added listHistory) {
	if h := t.history.mergeWith(added); !h.equals(t.history) {
		t.history = h
		t.own.version++
		t.publishRoster()
	}
}
