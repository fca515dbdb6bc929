package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file has the commands that take members of the first of several sorted sets that has some.

const zsetWaits = writes | noScript | decides

var zsetPopCommands = []command{
	{
		name: "bzmpop", syntax: "timeout numkeys key [key ...] MIN | MAX [COUNT count]", arity: -5, flags: zsetWaits,
		keys: keys{counted: 2}, run: zmpop(2), wait: &waits{kind: kv.ItemZSet, patience: 1},
		summary: "Removes members with the lowest or highest scores, and returns them. Waits if there are none.", differs: waitsInLine,
	},
	{
		name: "bzpopmax", syntax: "key [key ...] timeout", arity: -3, flags: zsetWaits | fast, keys: butLast, run: bzpop(true),
		wait:    &waits{kind: kv.ItemZSet, patience: -1},
		summary: "Removes the member with the highest score, and returns it. Waits if there is none.", differs: waitsInLine,
	},
	{
		name: "bzpopmin", syntax: "key [key ...] timeout", arity: -3, flags: zsetWaits | fast, keys: butLast, run: bzpop(false),
		wait:    &waits{kind: kv.ItemZSet, patience: -1},
		summary: "Removes the member with the lowest score, and returns it. Waits if there is none.", differs: waitsInLine,
	},
	{
		name: "zmpop", syntax: "numkeys key [key ...] MIN | MAX [COUNT count]", arity: -4, flags: writes | decides, keys: countedKeys,
		run:     zmpop(1),
		summary: "Removes members with the lowest or highest scores of the first sorted set that has some, and returns them.",
	},
}

// takeFirst removes most members of the first key that has some, from an end.
func (c *Call) takeFirst(all []kv.Key, highest bool, most int64) (from kv.Key, taken []coordinator.Scored, err error) {
	for _, from = range all {
		taken, err = c.part(from, kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: highest}, 0, most)
		if err == nil && len(taken) > 0 {
			_, err = c.dropScored(from, taken)
		}
		if err != nil || len(taken) > 0 {
			return from, taken, err
		}
	}
	return from, nil, nil
}

func bzpop(highest bool) func(*Call) error {
	return func(c *Call) error {
		if _, err := c.until(-1); err != nil {
			return err
		}
		var all []kv.Key
		for _, at := range butLast.in(c.args) {
			all = append(all, c.key(at))
		}
		from, taken, err := c.takeFirst(all, highest, 1)
		if err != nil {
			return err
		}
		if len(taken) == 0 {
			c.nullArray()
			return nil
		}
		c.array(3)
		c.text(from.Name)
		c.text(taken[0].Name)
		c.double(givenScore(taken[0].Score.Float()))
		return nil
	}
}

// zmpop is ZMPOP, and BZMPOP. The i-th word says how many keys there are.
func zmpop(i int) func(*Call) error {
	return func(c *Call) error {
		m, err := c.multiple(i, "MIN", "MAX")
		if err != nil {
			return err
		}
		from, taken, err := c.takeFirst(m.keys, m.high, m.most)
		if err != nil {
			return err
		}
		if len(taken) == 0 {
			c.nullArray()
			return nil
		}
		c.array(2)
		c.text(from.Name)
		c.array(len(taken))
		for _, member := range taken {
			c.array(2)
			c.text(member.Name)
			c.double(givenScore(member.Score.Float()))
		}
		return nil
	}
}
