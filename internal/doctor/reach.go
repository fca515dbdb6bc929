package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

// complaint is what others say of a node that they cannot reach.
type complaint struct {
	by             []string // who says so
	address        string   // where they look for it
	answers, calls bool     // something is there, or the node has connected to them: so it runs
}

func (e *examination) complaint(name string) (c complaint) {
	for _, teller := range e.Nodes {
		told := e.Repairs[teller.Name]
		if told.Machine == nil {
			continue
		}
		// Nodes of release 0.3, which report no uptime, keep trying to reach a member that was replaced.
		if told.Machine.Uptime == 0 && e.Change != nil && strings.HasPrefix(e.Change.What, name+" is replaced") {
			continue
		}
		for _, u := range told.Machine.Unreached {
			if u.Node == name && u.Why != schema.UnreachedSecret && !slices.Contains(c.by, teller.Name) {
				c.by, c.address = append(c.by, teller.Name), u.Address
				c.answers, c.calls = c.answers || u.Why != schema.UnreachedRefused, c.calls || u.Calls
			}
		}
	}
	return c
}

// reached reports whether a member is there for all others, and adds a finding if not.
func (e *examination) reached(n schema.Node) bool {
	c := e.complaint(n.Name)
	// Gossip takes a while to notice that a process has ended.
	runs := c.calls || n.Alive && (c.answers || len(c.by) == 0)
	switch {
	case !n.Alive && e.strangers[n.Name]: // that is why
	case !runs:
		e.down(n)
	case len(c.by) > 0:
		e.addf(Fail, NotReached, "open the port, or set --advertise-host",
			"%s cannot be reached by %s at %s", n.Name, strings.Join(c.by, ", "), c.address)
	case !n.Alive:
		e.addf(Fail, NotReached, "open its gossip port for TCP and UDP, or set --advertise-host", "%s runs, and gossip does not reach it", n.Name)
	default:
		return true
	}
	return false
}

// pairs are nodes between which something is wrong, each with all its partners.
type pairs map[string][]string

func (p pairs) note(a, b string) {
	if !slices.Contains(p[a], b) {
		p[a] = append(p[a], b)
	}
	if !slices.Contains(p[b], a) {
		p[b] = append(p[b], a)
	}
}

// blame calls fn with as few nodes as explain all pairs, and with their partners: what is wrong with
// one node, all others notice, and that node notices it of all others.
func (e *examination) blame(p pairs, fn func(name string, with []string)) {
	for {
		worst := ""
		for _, n := range e.Nodes {
			if len(p[n.Name]) > len(p[worst]) {
				worst = n.Name
			}
		}
		if worst == "" {
			return
		}
		fn(worst, p[worst])
		for other, with := range p {
			p[other] = slices.DeleteFunc(with, func(name string) bool { return name == worst })
		}
		delete(p, worst)
	}
}

// secrets reports nodes that have another secret than the others.
func (e *examination) secrets() {
	differ := make(pairs)
	e.strangers = make(map[string]bool)
	for _, n := range e.Nodes {
		if m := e.Repairs[n.Name].Machine; m != nil {
			for _, u := range m.Unreached {
				if u.Why == schema.UnreachedSecret {
					differ.note(n.Name, u.Node)
					e.strangers[n.Name], e.strangers[u.Node] = true, true
				}
			}
		}
	}
	e.blame(differ, func(name string, with []string) {
		remedy := fmt.Sprintf("copy the secret file of %s to %s", with[0], name)
		if len(with) == 1 {
			remedy = "copy the secret file of one to the other"
		}
		e.addf(Fail, OtherSecret, remedy, "%s has another secret than %s", name, strings.Join(with, ", "))
	})
}

// packets reports between which nodes gossip loses packets.
func (e *examination) packets() {
	lost := make(pairs)
	for _, n := range e.Nodes {
		if m := e.Repairs[n.Name].Machine; m != nil {
			for _, other := range m.Deaf {
				lost.note(n.Name, other)
			}
		}
	}
	e.blame(lost, func(name string, with []string) {
		e.addf(Warn, NotReached, "open the gossip port for UDP, both ways", "packets are lost between %s and %s", name, strings.Join(with, ", "))
	})
}

// down reports a member that does not run, with the deletes that wait for it.
func (e *examination) down(n schema.Node) {
	if e.usurped(n.Name) {
		e.addf(Fail, DiskLost, "mount its disk and start it; or, if the disk is lost, start it with --rejoin-empty",
			"%s is down: it came back without its data, and was refused", n.Name)
		return
	}
	text, row := n.Name+" is down", NodeDown
	if waiting := e.awaited(n.Name); waiting > 0 {
		text += ", and deletes wait for it for " + Lasting(waiting)
		row = DeletesWait
	}
	remedy := "start it"
	if !e.alone {
		remedy += "; or, if its disk is lost: starling cluster remove " + n.Name
	}
	e.addf(Fail, row, remedy, "%s", text)
}

// usurped reports whether another data directory was refused under the name of a member.
func (e *examination) usurped(name string) bool {
	for _, told := range e.Repairs {
		if told.Machine != nil && slices.Contains(told.Machine.Usurped, name) {
			return true
		}
	}
	return false
}

// awaited returns how long garbage collection of deletes has been blocked by a member.
func (e *examination) awaited(name string) (longest time.Duration) {
	for _, told := range e.Repairs {
		if slices.Contains(told.Reap.Missing, name) {
			longest = max(longest, seconds(told.Reap.Blocked))
		}
	}
	return longest
}
