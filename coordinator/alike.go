package coordinator

import (
	"github.com/starling-kv/starling/kv"
)

// Owners nearly always hold the same items of a key. A read of a whole collection therefore
// carries a checksum of this node's own items. An owner with the same checksum says so and
// sends no list.

// offerDigests adds to the ranges what this node holds of them, where it owns the key.
func (c *Reader) offerDigests(p Plan, key kv.Key, ranges []Range) (offered bool) {
	if !p.Owns(c.Self) {
		return false
	}
	own := kv.Slot{Partition: uint16(p.Partition), Key: key}
	for i := range ranges {
		if r := &ranges[i]; r.From == "" && r.To == "" && r.Any == 0 {
			r.Alike = c.Local.Sum(own, r.Kind)
			offered = offered || r.Alike != 0
		}
	}
	return offered
}

// ForNode is what a node is asked for: itself, a node is offered nothing.
func (u *Under) ForNode(self bool) *Under {
	if u == nil || !self || len(u.Ranges) == 0 {
		return u
	}
	own := *u
	own.Ranges = make([]Range, len(u.Ranges))
	for i, r := range u.Ranges {
		r.Alike = 0
		own.Ranges[i] = r
	}
	return &own
}

// fillMatchingPages puts this node's own pages where others said that theirs are alike. It reports
// false if this node did not answer.
func (f *ReadResult) fillMatchingPages(self kv.NodeID) bool {
	var own *Found
	for _, r := range f.Replies {
		if r.From == self && r.Err == nil {
			own = r.Under
		}
	}
	for _, r := range f.Replies {
		if r.Err != nil || r.Under == nil {
			continue
		}
		for i := range r.Under.Pages {
			switch {
			case !r.Under.Pages[i].Alike:
			case own == nil:
				return false
			default:
				r.Under.Pages[i] = own.Pages[i]
				r.Under.Pages[i].Alike = true
			}
		}
	}
	return true
}

// matchingPage returns the i-th page if all who answered hold the same of it.
func (f *ReadResult) matchingPage(i int) (page *Page, ok bool) {
	alone := 0
	for _, r := range f.Replies {
		if r.Err != nil || r.Under == nil || !f.isMergeable(r) {
			return nil, false
		}
		if page = &r.Under.Pages[i]; !page.Alike {
			alone++ // this node itself
		}
	}
	return page, alone == 1 && len(f.Replies) > 1
}
