package roster

// Listing describes a cluster client's SCAN, KEYS or DBSIZE.
type Listing struct {
	HasSlot      bool // the pattern selects a slot, so the client may send it only to that slot's node
	Slot         int  // 0 unless HasSlot is set
	ClientIP     string
	ConnectEpoch uint64 // the roster's epoch when the client connected; 0 if no node was ready
}

// ListingReply says how a node replies to a [Listing].
type ListingReply int

// These are the possible replies.
const (
	ListNothing ListingReply = iota
	ListAll
	RequestRefresh // fail, so that the client fetches the current list of nodes
)

// ChooseReply decides how this node replies to a listing. The node with the listing's slot returns all keys. Another node
// returns none, unless it had that slot in an earlier list, whose holders may not reach the slot's current node.
//
// A request does not show which list its client holds. If in doubt, the node prefers duplicates to missing keys.
func (r *Roster) ChooseReply(l Listing) ListingReply {
	switch state := r.history.clients[l.ClientIP]; {
	case r.Slots.FindOwner(l.Slot).ID == r.Self.ID:
		return ListAll
	case !r.history.mayHaveAssigned(l.Slot, r.Self):
		return ListNothing
	case l.HasSlot:
		// Every restart leaves such outdated lists behind, so a refresh by one process says little about others at its address.
		return ListAll
	case r.history.nodes[r.Primary.formatAddress()].isInAll:
		return ListNothing
	case l.ConnectEpoch != 0 && l.ConnectEpoch < r.PrimaryEpoch: // another process may have refreshed
		return RequestRefresh
	case state == clientRefreshed:
		return ListNothing
	case state == clientUnknown && len(r.history.clients) < maxHistoryEntries:
		return RequestRefresh
	}
	return ListAll // a client that never refreshes must not fail forever
}
