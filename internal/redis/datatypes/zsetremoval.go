package datatypes

import (
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/kv"
)

// This file implements ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX.

var rangeRemovals = map[string]rangeKind{"zremrangebyrank": byRank, "zremrangebyscore": byScore, "zremrangebylex": byName}

// selectRemoved returns the members that the command removes.
func selectRemoved(c *command.Call) ([]coordinator.ScoredMember, error) {
	s, err := parseSelection(c, selection{by: rangeRemovals[command.Lower(c.Args[0])]})
	if err != nil {
		return nil, err
	}
	return selectMembers(c, c.Key(1), s)
}

// removesAllMembers reports whether the command's range is unbounded at both ends.
func removesAllMembers(c *command.Call) bool {
	switch rangeRemovals[command.Lower(c.Args[0])] {
	case byRank:
		return c.Text(2) == "0" && c.Text(3) == "-1"
	case byScore:
		return c.IsOption(2, "-INF") && (c.IsOption(3, "+INF") || c.IsOption(3, "INF"))
	case byName:
		return c.Text(2) == "-" && c.Text(3) == "+"
	}
	return false
}

func handleZRemRange(c *command.Call) error {
	if c.InProcedure && removesAllMembers(c) {
		removed, err := c.Clear(c.Key(1), kv.ItemZSet)
		if err == nil && removed == 0 {
			err = checkType(c, c.Key(1), kv.ItemZSet)
		}
		c.WriteInt(int64(removed))
		return err
	}
	found, err := selectRemoved(c)
	if err != nil {
		return err
	}
	key, nameBytes := c.Key(1), 0
	for _, m := range found {
		nameBytes += min(len(m.Name), kv.LongNameBytes)
	}
	if c.InProcedure && !txn.FitsAsTombstones(key, len(found), nameBytes) {
		total, err := c.Count(key, kv.ItemZSet)
		if err != nil {
			return err
		}
		if total < 2*uint64(len(found)) {
			c.WriteInt(int64(len(found)))
			return rewriteWithout(c, key, found)
		}
	}
	removed, err := removeMembers(c, key, found)
	c.WriteInt(int64(removed))
	return err
}

// rewriteWithout removes most members of a large sorted set, by clearing it and adding the others again. Clearing
// writes one record, so the change is only as large as the members that stay.
func rewriteWithout(c *command.Call, key kv.Key, members []coordinator.ScoredMember) error {
	removed := make(map[string]bool, len(members))
	for _, m := range members {
		removed[m.Name] = true
	}
	var ops []coordinator.Op
	var expiry int64
	r := coordinator.Range{Kind: kv.ItemZSet, Limit: coordinator.MaxRange}
	for more := true; more; more = r.From != "" {
		got, err := c.Query(coordinator.Query{Key: key, Ranges: []coordinator.Range{r}})
		if err != nil {
			return err
		}
		for _, m := range appendEntries(nil, got.Pages[0].Items) {
			if !removed[m.Name] {
				ops = append(ops, itemOp(coordinator.Op{Verb: coordinator.VerbSet, Value: m.Data}, kv.ItemZSet, m.Name))
			}
		}
		r.From, expiry = got.Pages[0].Next, got.KeyExpiry
	}
	if _, err := c.Clear(key, kv.ItemZSet); err != nil || len(ops) == 0 {
		return err
	}
	_, err := c.Mutate(key, coordinator.PreconditionNone, append(ops, coordinator.Op{Verb: coordinator.VerbExpire, Ends: expiry})...)
	return err
}
