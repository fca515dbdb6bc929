package list

import (
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// NodeList is the list that one node answered.
type NodeList struct {
	message.ListReply

	From kv.NodeID
}

// MergedName is a key that nodes have told of. If those that count do not agree, it
// must be read to know what it shows.
type MergedName struct {
	message.NameState
	Agreed bool
}

// Merge joins lists in the order of names. counts says whose answers count for a
// name. What comes behind the last name of a list that goes on is not known yet: the
// page ends at the first of these. Lists that are complete set no end.
func Merge(lists []NodeList, counts func(from kv.NodeID, name string) bool) (names []MergedName, more bool) {
	end := ""
	for _, l := range lists {
		if last := len(l.Names) - 1; l.More && last >= 0 && (!more || l.Names[last].Name < end) {
			end, more = l.Names[last].Name, true
		}
	}
	for m := (merger{lists, make([]int, len(lists))}); ; {
		name, found := m.firstName()
		if !found || more && name > end {
			return names, more
		}
		names = append(names, m.mergeName(name, counts))
	}
}

// merger is how far lists are joined.
type merger struct {
	lists []NodeList
	next  []int // of each list
}

// peek returns what comes next in a list, nil behind its end.
func (m merger) peek(i int) *message.NameState {
	if m.next[i] == len(m.lists[i].Names) {
		return nil
	}
	return &m.lists[i].Names[m.next[i]]
}

// firstName returns the first name that comes next in any list.
func (m merger) firstName() (name string, found bool) {
	for i := range m.lists {
		if s := m.peek(i); s != nil && (!found || s.Name < name) {
			name, found = s.Name, true
		}
	}
	return name, found
}

// mergeName joins what the lists tell of the name that comes first.
func (m merger) mergeName(name string, counts func(from kv.NodeID, name string) bool) MergedName {
	all := MergedName{Agreed: true}
	for i, l := range m.lists {
		s := m.peek(i)
		if s == nil || s.Name != name {
			all.Agreed = all.Agreed && !counts(l.From, name)
			continue
		}
		if all.Name == "" {
			all.NameState = *s
		}
		all.Agreed = all.Agreed && all.NameState == *s && !s.Has(message.KindUncertain)
		all.Items |= s.Items
		m.next[i]++
	}
	return all
}
