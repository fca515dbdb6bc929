package resp

import (
	"fmt"
	"math"

	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file answers XINFO.

const errNoKey = failure("ERR no such key")

// sequence answers values one after the other: nil, text, IDs and whole numbers.
func (r *reply) sequence(values ...any) {
	for _, value := range values {
		switch v := value.(type) {
		case nil:
			r.null()
		case string:
			r.text(v)
		case streamID:
			r.text(v.String())
		default:
			r.line(':', fmt.Sprint(v))
		}
	}
}

// values answers an array.
func (r *reply) values(values ...any) {
	r.array(len(values))
	r.sequence(values...)
}

// describedStream opens the stream of XINFO, with its groups and its first ID.
func (c *Call) describedStream() (s *stream, groups []*consumerGroup, first streamID, err error) {
	if s, err = c.stream(c.key(2)); err != nil {
		return nil, nil, first, err
	}
	if !s.there() {
		return nil, nil, first, errNoKey
	}
	for _, name := range s.groups {
		g, err := s.consumerGroup(name)
		if err != nil {
			return nil, nil, first, err
		}
		if g != nil {
			groups = append(groups, g)
		}
	}
	first, err = s.firstID()
	return s, groups, first, err
}

func xinfoStream(c *Call) error {
	full, most, err := c.fullInfo()
	if err != nil {
		return err
	}
	s, groups, first, err := c.describedStream()
	if err != nil {
		return err
	}
	if full {
		c.pairs(9)
	} else {
		c.pairs(10)
	}
	c.sequence("length", s.Len(), "radix-tree-keys", s.Chunks(), "radix-tree-nodes", s.Chunks()+1, "last-generated-id", s.last,
		"max-deleted-entry-id", s.deleted, "entries-added", s.added, "recorded-first-entry-id", first)
	if !full {
		c.sequence("groups", len(groups))
		return c.outerEntries(s)
	}
	entries, err := s.between(streamID{}, lastID, chunklist.Back, most)
	if c.text("entries"); err == nil {
		err = c.entries(entries)
	}
	c.text("groups")
	c.array(len(groups))
	for i := 0; i < len(groups) && err == nil; i++ {
		err = c.fullGroup(groups[i], first, most)
	}
	return err
}

// fullInfo reads the options of XINFO STREAM.
func (c *Call) fullInfo() (full bool, most int64, err error) {
	switch n := len(c.args); {
	case n == 3:
		return false, 0, nil
	case !c.is(3, "FULL"), n != 4 && (n != 6 || !c.is(4, "COUNT")):
		return false, 0, c.subSyntax("XINFO")
	case n == 4:
		return true, 10, nil
	}
	if most, err = c.integer(5); most < 0 {
		most = 10
	} else if most == 0 {
		most = math.MaxInt64
	}
	return true, most, err
}

// outerEntries answers the first and the last entry of a stream.
func (c *Call) outerEntries(s *stream) error {
	for i, end := range []chunklist.End{chunklist.Front, chunklist.Back} {
		c.text([]string{"first-entry", "last-entry"}[i])
		entry, err := s.outermost(end)
		if entry == nil {
			c.null()
		} else {
			err = c.entry(entry)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// progress answers three pairs: how far a group has read, and how many entries it has yet to deliver.
func (c *Call) progress(g *consumerGroup, first streamID) {
	var counted, lag any
	if g.counted != unknownCount {
		counted = g.counted
	}
	n := g.counted
	if g.stream.added == 0 || !g.counts(first) {
		n = g.stream.countUpTo(g.delivered, first)
	}
	if n != unknownCount {
		lag = int64(g.stream.added) - n
	}
	c.sequence("last-delivered-id", g.delivered, "entries-read", counted, "lag", lag)
}

func (c *Call) fullGroup(g *consumerGroup, first streamID, most int64) error {
	all, err := g.selected(selector{last: lastID, most: most})
	if err == nil {
		err = g.holdOwnerNames(all)
	}
	if err != nil {
		return err
	}
	byConsumer, err := g.pendingByConsumer(most)
	if err != nil {
		return err
	}
	c.pairs(7)
	c.sequence("name", g.name)
	c.progress(g, first)
	c.sequence("pel-count", g.Len(), "pending")
	c.array(len(all))
	for _, p := range all {
		c.values(p.id, g.owner(&p).name, p.delivered, p.deliveries)
	}
	c.text("consumers")
	c.array(len(g.consumers))
	for _, who := range g.consumers {
		all = byConsumer[who.number]
		c.pairs(4)
		c.sequence("name", who.name, "seen-time", who.seen, "pel-count", who.pending, "pending")
		c.array(len(all))
		for _, p := range all {
			c.values(p.id, p.delivered, p.deliveries)
		}
	}
	return nil
}

func xinfoGroups(c *Call) error {
	_, groups, first, err := c.describedStream()
	c.array(len(groups))
	for _, g := range groups {
		c.pairs(6)
		c.sequence("name", g.name, "consumers", len(g.consumers), "pending", g.Len())
		c.progress(g, first)
	}
	return err
}

func xinfoConsumers(c *Call) error {
	g, err := c.subGroup(errNoKey)
	if err != nil {
		return err
	}
	c.array(len(g.consumers))
	for _, who := range g.consumers {
		c.pairs(3)
		c.sequence("name", who.name, "pending", who.pending, "idle", max(0, c.now()-who.seen))
	}
	return nil
}
