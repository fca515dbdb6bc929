package datatypes

import (
	"bytes"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// This file implements ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX.

var rangeRemovals = map[string]rangeKind{"zremrangebyrank": byRank, "zremrangebyscore": byScore, "zremrangebylex": byName}

// IsRangeRemoval reports whether the command removes a range of a sorted set.
func IsRangeRemoval(cmd *command.Spec) bool {
	_, found := rangeRemovals[cmd.Name]
	return found
}

// selectRemoved returns the members that the command removes, and how it has selected them.
func selectRemoved(c *command.Call) ([]coordinator.ScoredMember, rangeKind, error) {
	s, err := parseSelection(c, selection{by: rangeRemovals[command.Lower(c.Args[0])]})
	if err != nil {
		return nil, s.by, err
	}
	found, err := selectMembers(c, c.Key(1), s)
	return found, s.by, err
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
	found, _, err := selectRemoved(c)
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
		for _, m := range withClientNames(got.Pages[0].Items) {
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

// removeUnchangedScript removes members, given as pairs of a name and a score, unless they have another score by now.
// An empty score matches any.
const removeUnchangedScript = `local removed = 0
for i = 1, #ARGV, 2 do
	local unchanged = ARGV[i + 1] == '' or redis.call('zscore', KEYS[1], ARGV[i]) == ARGV[i + 1]
	removed = removed + (unchanged and redis.call('zrem', KEYS[1], ARGV[i]) or 0)
end
return removed`

// SplitRangeRemoval returns commands that together do the work of a range removal that is too large for one step.
// Each replies with the number of members that it has removed. They spare a member whose score changes in the
// meantime, so that no concurrent write is lost.
func SplitRangeRemoval(c *command.Call) (commands [][][]byte, err error) {
	found, by, err := selectRemoved(c)
	for len(found) > 0 {
		args := [][]byte{[]byte("eval"), []byte(removeUnchangedScript), []byte("1"), c.Args[1]}
		for size := 0; len(found) > 0 && size < coordinator.MaxMutationBytes/4; found = found[1:] {
			var score []byte
			if by != byName {
				reply := proto.Reply{RESP3: true} // formats the score exactly as ZSCORE does
				reply.WriteDouble(clientScore(found[0].Score.Float()))
				score = bytes.Trim(reply.Buf, ",\r\n")
			}
			args, size = append(args, []byte(found[0].Name), score), size+len(c.Args[1])+scoredBytes(found[0])
		}
		commands = append(commands, args)
	}
	return commands, err
}
