package resp

import (
	"fmt"
	"math"

	"github.com/starling-kv/starling/node/resp/chunklist"
)

// This file answers XINFO.

const ErrNoSuchKey = Error("ERR no such key")

// writeValues answers values one after the other: nil, text, IDs and whole numbers.
func (r *Reply) writeValues(values ...any) {
	for _, value := range values {
		switch v := value.(type) {
		case nil:
			r.WriteNull()
		case string:
			r.WriteText(v)
		case streamID:
			r.WriteText(v.String())
		default:
			r.writeLine(':', fmt.Sprint(v))
		}
	}
}

// writeValueArray answers an array.
func (r *Reply) writeValueArray(values ...any) {
	r.WriteArray(len(values))
	r.writeValues(values...)
}

// openStreamForInfo opens the stream of XINFO, with its groups and its first ID.
func (c *Call) openStreamForInfo() (s *stream, groups []*consumerGroup, first streamID, err error) {
	if s, err = c.openStream(c.Key(2)); err != nil {
		return nil, nil, first, err
	}
	if !s.exists() {
		return nil, nil, first, ErrNoSuchKey
	}
	for _, name := range s.groups {
		g, err := s.openGroup(name)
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

func handleXInfoStream(c *Call) error {
	full, most, err := c.parseXInfoOptions()
	if err != nil {
		return err
	}
	s, groups, first, err := c.openStreamForInfo()
	if err != nil {
		return err
	}
	if full {
		c.WriteMap(9)
	} else {
		c.WriteMap(10)
	}
	c.writeValues("length", s.Len(), "radix-tree-keys", s.Chunks(), "radix-tree-nodes", s.Chunks()+1, "last-generated-id", s.lastID,
		"max-deleted-entry-id", s.maxDeletedID, "entries-added", s.added, "recorded-first-entry-id", first)
	if !full {
		c.writeValues("groups", len(groups))
		return c.writeFirstAndLast(s)
	}
	entries, err := s.readRange(streamID{}, maxStreamID, chunklist.Back, most)
	if c.WriteText("entries"); err == nil {
		err = c.writeStreamEntries(entries)
	}
	c.WriteText("groups")
	c.WriteArray(len(groups))
	for i := 0; i < len(groups) && err == nil; i++ {
		err = c.writeGroupDetails(groups[i], first, most)
	}
	return err
}

// parseXInfoOptions reads the options of XINFO STREAM.
func (c *Call) parseXInfoOptions() (full bool, most int64, err error) {
	switch n := len(c.Args); {
	case n == 3:
		return false, 0, nil
	case !c.IsOption(3, "FULL"), n != 4 && (n != 6 || !c.IsOption(4, "COUNT")):
		return false, 0, c.subcommandSyntaxError("XINFO")
	case n == 4:
		return true, 10, nil
	}
	if most, err = c.Int(5); most < 0 {
		most = 10
	} else if most == 0 {
		most = math.MaxInt64
	}
	return true, most, err
}

// writeFirstAndLast answers the first and the last entry of a stream.
func (c *Call) writeFirstAndLast(s *stream) error {
	for i, end := range []chunklist.End{chunklist.Front, chunklist.Back} {
		c.WriteText([]string{"first-entry", "last-entry"}[i])
		entry, err := s.elementAtEnd(end)
		if entry == nil {
			c.WriteNull()
		} else {
			err = c.writeStreamEntry(entry)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// writeGroupProgress answers three pairs: how far a group has read, and how many entries it has yet to deliver.
func (c *Call) writeGroupProgress(g *consumerGroup, first streamID) {
	var counted, lag any
	if g.entriesRead != unknownCount {
		counted = g.entriesRead
	}
	n := g.entriesRead
	if g.stream.added == 0 || !g.hasExactCount(first) {
		n = g.stream.countUpTo(g.lastDelivered, first)
	}
	if n != unknownCount {
		lag = int64(g.stream.added) - n
	}
	c.writeValues("last-delivered-id", g.lastDelivered, "entries-read", counted, "lag", lag)
}

func (c *Call) writeGroupDetails(g *consumerGroup, first streamID, most int64) error {
	all, err := g.selectPending(pendingFilter{last: maxStreamID, limit: most})
	if err == nil {
		err = g.reserveConsumerNames(all)
	}
	if err != nil {
		return err
	}
	byConsumer, err := g.pendingByConsumer(most)
	if err != nil {
		return err
	}
	c.WriteMap(7)
	c.writeValues("name", g.name)
	c.writeGroupProgress(g, first)
	c.writeValues("pel-count", g.Len(), "pending")
	c.WriteArray(len(all))
	for _, p := range all {
		c.writeValueArray(p.id, g.consumerOf(&p).name, p.delivered, p.deliveries)
	}
	c.WriteText("consumers")
	c.WriteArray(len(g.consumers))
	for _, who := range g.consumers {
		all = byConsumer[who.number]
		c.WriteMap(4)
		c.writeValues("name", who.name, "seen-time", who.seen, "pel-count", who.pending, "pending")
		c.WriteArray(len(all))
		for _, p := range all {
			c.writeValueArray(p.id, p.delivered, p.deliveries)
		}
	}
	return nil
}

func handleXInfoGroups(c *Call) error {
	_, groups, first, err := c.openStreamForInfo()
	c.WriteArray(len(groups))
	for _, g := range groups {
		c.WriteMap(6)
		c.writeValues("name", g.name, "consumers", len(g.consumers), "pending", g.Len())
		c.writeGroupProgress(g, first)
	}
	return err
}

func handleXInfoConsumers(c *Call) error {
	g, err := c.requireSubcommandGroup(ErrNoSuchKey)
	if err != nil {
		return err
	}
	c.WriteArray(len(g.consumers))
	for _, who := range g.consumers {
		c.WriteMap(3)
		c.writeValues("name", who.name, "pending", who.pending, "idle", max(0, c.Now()-who.seen))
	}
	return nil
}
