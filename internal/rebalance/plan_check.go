package rebalance

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// checkRequest makes the checks that do not depend on the resulting layout.
func (p *planner) checkRequest() {
	switch {
	case p.View.Newest() == nil:
		p.refusef("there is no cluster yet: start one node with --bootstrap")
		return
	case len(p.View.Heads()) > 1:
		p.refusef("two layouts that were made apart are becoming one: wait a moment")
		return
	}
	p.checkNames()
	p.checkChangeInProgress()
	p.checkMajority()
	if p.Kind == OrderSet && p.Weight == nil && p.Zone == nil {
		p.invalidf("say what to set: a weight, a zone, or both")
	}
}

// checkNames checks that the number of node names, and each name, fit the kind of request.
func (p *planner) checkNames() {
	count := len(p.Nodes)
	switch p.Kind {
	case OrderJoin, OrderLeave, OrderSet, OrderRemove:
		if count == 0 {
			p.invalidf("name one node or more")
		}
	case OrderReplace:
		if count != 1 && count != 2 {
			p.invalidf("name two nodes: the one to replace, and the one that takes its place")
		}
	case OrderCancel, OrderPause, OrderResume:
		if count > 0 {
			p.invalidf("this is about the whole change: name no node")
		}
	default:
		p.invalidf("there is no order %q", p.Kind)
	}
	for i, name := range p.Nodes {
		if slices.Contains(p.Nodes[:i], name) {
			p.invalidf("%s is named twice", name)
			continue
		}
		p.checkName(name, p.Kind == OrderJoin || p.Kind == OrderReplace && i == 1)
	}
}

// checkName rejects an unknown name, a member where a new node is expected, and a new node where a member is
// expected.
func (p *planner) checkName(name string, incoming bool) {
	has, member := p.findMember(name)
	_, met := p.findNewcomer(name)
	switch {
	case p.Kind == OrderJoin && member && met && !p.Prospect.IsGone(has.ID):
		p.invalidf("%s is the name of a member, too: starling cluster replace %s has the new node take its place", name, name)
	case !member && !met:
		p.invalidf("there is no node %s: there are %s", name, strings.Join(p.allNames(), ", "))
	case incoming && !met:
		p.invalidf("%s is a member already", name)
	case !incoming && !member:
		p.invalidf("%s is no member: starling cluster join %s makes it one", name, name)
	case p.Kind == OrderReplace && len(p.Nodes) == 1 && !met:
		p.invalidf("there is no new node of the name %s: start one with an empty directory and --rejoin-empty, "+
			"or name the node that takes its place", name)
	}
}

// checkChangeInProgress rejects a new change while another is running, and a cancel, pause or resume while
// none is.
func (p *planner) checkChangeInProgress() {
	version := p.targetLayout().Version()
	idle := p.Prospect.Proposed == nil && len(p.View.Active()) == 1
	switch p.Kind {
	case OrderJoin, OrderLeave, OrderSet, OrderReplace:
		if !idle {
			p.refusef("the change to layout %d is under way, and one runs at a time: wait for its end, "+
				"or take it back with starling cluster cancel", version)
		}
	case OrderCancel, OrderPause, OrderResume:
		if idle {
			p.refusef("no change is under way: layout %d is in force", version)
		}
	case OrderRemove:
	}
}

// checkMajority rejects the request unless a majority of the members responds or Minority is set.
func (p *planner) checkMajority() {
	var members, silent int
	for _, m := range p.View.Members() {
		if p.Prospect.IsGone(m.ID) {
			continue
		}
		members++
		if p.findNode(m.ID).Status == nil {
			silent++
		}
	}
	if 2*(members-silent) <= members && !p.Minority {
		p.refusef("%d of %d members answer, and more than half must agree: start the others; "+
			"or, if they are lost and do not run elsewhere, add --minority", members-silent, members)
	}
}

// checkNewcomer rejects a new node that cannot become a member.
func (p *planner) checkNewcomer(n Node) {
	switch {
	case p.Prospect.IsGone(n.ID):
		p.refusef("%s was a member, or to be one, and never returns under its id: start it again, as a new node", n.Name)
	case n.Status == nil:
		p.refusef("%s does not answer: start it, and see its log", n.Name)
	}
	for _, why := range n.Unreached {
		p.refusef("%s", why)
	}
}

// findMember returns the member with the given name, even if it is joining, leaving or gone.
func (p *planner) findMember(name string) (Node, bool) {
	for _, l := range slices.Concat([]*ring.Layout{p.targetLayout()}, p.View.Active()) {
		if m, ok := l.MemberByName(name); ok {
			return p.findNode(m.ID), true
		}
	}
	return Node{}, false
}

// findNewcomer returns the non-member with the given name. If several nodes have used the name, it prefers
// one that can join.
func (p *planner) findNewcomer(name string) (found Node, ok bool) {
	pending := p.View.Ahead(p.Prospect)
	for _, n := range p.All {
		if _, member := pending.Member(n.ID); n.Name != name || member {
			continue
		}
		if !ok || p.Prospect.IsGone(found.ID) || found.Status == nil && n.Status != nil {
			found, ok = n, true
		}
	}
	return found, ok
}

// namedIDs returns the IDs of the members that the request names.
func (p *planner) namedIDs() []kv.NodeID {
	ids := make([]kv.NodeID, len(p.Nodes))
	for i, name := range p.Nodes {
		n, _ := p.findMember(name)
		ids[i] = n.ID
	}
	return ids
}

// allNames returns the names of all nodes in natural order (n2 before n10).
func (p *planner) allNames() []string {
	names := make([]string, 0, len(p.All))
	for _, n := range p.All {
		names = append(names, n.Name)
	}
	slices.SortFunc(names, compareNames)
	return slices.Compact(names)
}

// DescribeChange describes in words how the membership of next differs from that of l. It returns "" if there
// is no difference.
func Difference(l, next *ring.Layout, gone func(kv.NodeID) bool) string {
	var join, replaced, leave, lost []string
	for _, m := range next.Members() {
		_, is := l.Member(m.ID)
		_, named := l.MemberByName(m.Name)
		switch {
		case is:
		case named:
			replaced = append(replaced, m.Name)
		default:
			join = append(join, m.Name)
		}
	}
	for _, m := range l.Members() {
		_, stays := next.Member(m.ID)
		switch {
		case slices.Contains(replaced, m.Name):
		case gone(m.ID):
			lost = append(lost, m.Name)
		case !stays:
			leave = append(leave, m.Name)
		}
	}
	var parts []string
	for _, p := range []struct {
		names        []string
		one, several string
	}{
		{join, "joins", "join"},
		{replaced, "is replaced by a new node of its name", "are replaced by new nodes of their names"},
		{leave, "leaves", "leave"},
		{lost, "is removed", "are removed"},
	} {
		if len(p.names) > 0 {
			parts = append(parts, formatClause(p.names, p.one, p.several))
		}
	}
	return strings.Join(append(parts, describeSettings(l, next)...), ", ")
}

// describeSettings describes the changes in weight and zone of the members that are in both layouts.
func describeSettings(l, next *ring.Layout) (parts []string) {
	for _, m := range next.Members() {
		was, is := l.Member(m.ID)
		if !is {
			continue
		}
		if was.Weight != m.Weight {
			parts = append(parts, fmt.Sprintf("%s gets weight %d", m.Name, m.Weight))
		}
		switch {
		case was.Zone == m.Zone:
		case m.Zone == "":
			parts = append(parts, m.Name+" is in no zone")
		default:
			parts = append(parts, fmt.Sprintf("%s is in zone %s", m.Name, m.Zone))
		}
	}
	return parts
}

// formatClause returns the sorted names followed by the singular or plural verb, as in "n1 and n2 leave".
func formatClause(names []string, one, several string) string {
	slices.SortFunc(names, compareNames)
	return english.WordSeries(names, "and") + " " + english.PluralWord(len(names), one, several)
}
