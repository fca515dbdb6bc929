package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

const (
	combinedSyntax = "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]"
	readsCounted   = "The time grows with the count."
)

var zsetCommands = []command{
	{
		name: "zadd", syntax: "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]", arity: -4, flags: writes | fast,
		keys: oneKey, run: zadd,
		summary: "Sets the scores of members, and returns how many are new.",
		differs: "HTTP shows an infinite score as 1.7976931348623155e+308.",
	},
	{
		name: "zcard", syntax: "key", arity: 2, flags: reads | fast, keys: oneKey,
		run:     func(c *Call) error { return c.size(kv.ItemZSet) },
		summary: "Returns how many members there are.",
	},
	{
		name: "zcount", syntax: "key min max", arity: 4, flags: reads | fast, keys: oneKey, run: countSelected(byScore),
		summary: "Counts the members with scores in a range.",
	},
	{
		name: "zdiff", syntax: "numkeys key [key ...] [WITHSCORES]", arity: -3, flags: reads, keys: countedKeys, run: zdiff,
		summary: "Returns the members of the first sorted set that are in none of the others.", differs: readsSets,
	},
	{
		name: "zincrby", syntax: "key increment member", arity: 4, flags: writes | fast, keys: oneKey, run: zincrby,
		summary: "Adds to the score of a member.",
	},
	{
		name: "zinter", syntax: combinedSyntax, arity: -3, flags: reads, keys: countedKeys, run: zinter,
		summary: "Returns the members that are in all sorted sets.", differs: readsSets,
	},
	{
		name: "zintercard", syntax: "numkeys key [key ...] [LIMIT limit]", arity: -3, flags: reads, keys: countedKeys, run: zintercard,
		summary: "Returns how many members are in all sorted sets.", differs: readsSets,
	},
	{
		name: "zlexcount", syntax: "key min max", arity: 4, flags: reads | fast, keys: oneKey, run: countSelected(byName),
		summary: "Counts the members with names in a range.", differs: readsCounted,
	},
	{
		name: "zmscore", syntax: "key member [member ...]", arity: -3, flags: reads | fast, keys: oneKey, run: zmscore,
		summary: "Returns the scores of members.",
	},
	{
		name: "zpopmax", syntax: "key [count]", arity: -2, flags: writes | fast | decides, keys: oneKey, run: zpop(true),
		summary: "Removes the members with the highest scores, and returns them.",
	},
	{
		name: "zpopmin", syntax: "key [count]", arity: -2, flags: writes | fast | decides, keys: oneKey, run: zpop(false),
		summary: "Removes the members with the lowest scores, and returns them.",
	},
	{
		name: "zrandmember", syntax: "key [count [WITHSCORES]]", arity: -2, flags: reads, keys: oneKey, run: zrandmember,
		summary: "Returns members chosen at random.", differs: readsNames,
	},
	{
		name: "zrange", syntax: "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", arity: -4, flags: reads,
		keys: oneKey, run: showSelected(selection{}),
		summary: "Returns members in a range of ranks, scores or names.",
	},
	{
		name: "zrangebylex", syntax: "key min max [LIMIT offset count]", arity: -4, flags: reads, keys: oneKey,
		run:     showSelected(selection{by: byName}),
		summary: "Returns members in a range of names.",
	},
	{
		name: "zrangebyscore", syntax: "key min max [WITHSCORES] [LIMIT offset count]", arity: -4, flags: reads, keys: oneKey,
		run:     showSelected(selection{by: byScore}),
		summary: "Returns members in a range of scores.",
	},
	{
		name: "zrank", syntax: "key member", arity: 3, flags: reads | fast, keys: oneKey, run: zrank(false),
		summary: "Returns how many members have a lower score.",
	},
	{
		name: "zrem", syntax: "key member [member ...]", arity: -3, flags: writes | fast, keys: oneKey,
		run:     func(c *Call) error { return c.dropNamed(kv.ItemZSet) },
		summary: "Removes members, and returns how many there were.",
	},
	{
		name: "zremrangebylex", syntax: "key min max", arity: 4, flags: writes, keys: oneKey, run: dropSelected(byName),
		summary: "Removes the members in a range of names.",
	},
	{
		name: "zremrangebyrank", syntax: "key start stop", arity: 4, flags: writes, keys: oneKey, run: dropSelected(byRank),
		summary: "Removes the members in a range of ranks.",
	},
	{
		name: "zremrangebyscore", syntax: "key min max", arity: 4, flags: writes, keys: oneKey, run: dropSelected(byScore),
		summary: "Removes the members in a range of scores.",
	},
	{
		name: "zrevrange", syntax: "key start stop [WITHSCORES]", arity: -4, flags: reads, keys: oneKey,
		run:     showSelected(selection{reverse: true}),
		summary: "Returns members in a range of ranks, the highest first.",
	},
	{
		name: "zrevrangebylex", syntax: "key max min [LIMIT offset count]", arity: -4, flags: reads, keys: oneKey,
		run:     showSelected(selection{by: byName, reverse: true}),
		summary: "Returns members in a range of names, the last first.",
	},
	{
		name: "zrevrangebyscore", syntax: "key max min [WITHSCORES] [LIMIT offset count]", arity: -4, flags: reads, keys: oneKey,
		run:     showSelected(selection{by: byScore, reverse: true}),
		summary: "Returns members in a range of scores, the highest first.",
	},
	{
		name: "zrevrank", syntax: "key member", arity: 3, flags: reads | fast, keys: oneKey, run: zrank(true),
		summary: "Returns how many members have a higher score.",
	},
	{
		name: "zscan", syntax: "key cursor [MATCH pattern] [COUNT count]", arity: -3, flags: reads, keys: oneKey, run: zscan,
		summary: "Returns some members, and a cursor for the next.",
	},
	{
		name: "zscore", syntax: "key member", arity: 3, flags: reads | fast, keys: oneKey, run: zscore,
		summary: "Returns the score of a member.",
	},
	{
		name: "zunion", syntax: combinedSyntax, arity: -3, flags: reads, keys: countedKeys, run: zunion,
		summary: "Returns the members that are in any sorted set.", differs: readsSets,
	},
}

// adding is what ZADD is asked.
type adding struct {
	absent, present, greater, less, changes, increment bool

	elements int // where they begin
}

func (c *Call) adding() (a adding, err error) {
	options := map[string]*bool{
		"nx": &a.absent, "xx": &a.present, "gt": &a.greater, "lt": &a.less, "ch": &a.changes, "incr": &a.increment,
	}
	for a.elements = 2; a.elements < len(c.args); a.elements++ {
		option := options[lower(c.args[a.elements])]
		if option == nil {
			break
		}
		*option = true
	}
	n := len(c.args) - a.elements
	switch {
	case n == 0 || n%2 != 0:
		return a, errSyntax
	case a.absent && a.present:
		return a, failf("XX and NX options at the same time are not compatible")
	case a.greater && a.less || a.absent && (a.greater || a.less):
		return a, failf("GT, LT, and/or NX options at the same time are not compatible")
	case a.increment && n > 2:
		return a, failf("INCR option supports a single increment-element pair")
	}
	return a, nil
}

// takes reports whether a score takes the place of what is there.
func (a *adding) takes(old coordinator.Shown, score float64) bool {
	if !old.There {
		return !a.present
	}
	was := scoreOf(old)
	return !a.absent && (!a.greater || score > was) && (!a.less || score < was)
}

// conditional reports whether it must be known what is there.
func (a *adding) conditional() bool { return a.absent || a.present || a.greater || a.less || a.changes }

func zadd(c *Call) error {
	a, err := c.adding()
	if err != nil {
		return err
	}
	if done, err := c.runBulkAtHome(2); done {
		return err
	}
	elements := c.args[a.elements:]
	scores, members := make([]float64, len(elements)/2), make([][]byte, len(elements)/2)
	for i := range scores {
		if scores[i], err = c.float(a.elements + 2*i); err != nil {
			return err
		}
		members[i] = elements[2*i+1]
	}
	old := make([]coordinator.Shown, len(members))
	if a.conditional() {
		if !c.InProcedure {
			return c.atOwner(c.key(1))
		}
		if old, err = c.lookUp(c.key(1), kv.ItemZSet, members...); err != nil {
			return err
		}
	}
	if a.increment {
		return c.addScore(&a, old[0], string(members[0]), scores[0])
	}
	return c.setScores(&a, old, members, scores)
}

// setScores answers how many members are new, and with CH how many have changed.
func (c *Call) setScores(a *adding, old []coordinator.Shown, members [][]byte, scores []float64) error {
	set := newLastOfEach(len(members))
	now := make(map[string]coordinator.Shown, len(members)) // one may be named again
	changed := int64(0)
	for i, score := range scores {
		name := string(members[i])
		was, again := now[name]
		if !again {
			was = old[i]
		}
		if !a.takes(was, score) {
			continue
		}
		if was.There && scoreOf(was) != score {
			changed++
		}
		op := scored(name, score)
		now[name] = coordinator.Shown{There: true, Data: op.Value}
		set.add(op)
	}
	done, err := c.edit(c.key(1), set.ops...)
	created := int64(len(done) - count(done))
	if a.changes {
		created += changed
	}
	c.int(created)
	return err
}

// scored gives a member a score.
func scored(member string, score float64) coordinator.Op {
	value := kv.NumberOf(storedScore(score)).String()
	return onItem(coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(value)}, kv.ItemZSet, member)
}

// addScore answers ZADD with INCR.
func (c *Call) addScore(a *adding, old coordinator.Shown, member string, by float64) error {
	if a.conditional() && !a.takes(old, scoreOf(old)+by) {
		c.null()
		return nil
	}
	return c.incrementScore(member, by)
}

func (c *Call) incrementScore(member string, by float64) error {
	if math.IsInf(by, 0) {
		return c.makeInfinite(member, by)
	}
	n, err := c.add(onItem(coordinator.Op{Amount: kv.NumberOf(by)}, kv.ItemZSet, member))
	c.double(givenScore(n.Float()))
	return err
}

// makeInfinite adds an infinite number to a score. Since that is no sum, it is for an owner.
func (c *Call) makeInfinite(member string, score float64) error {
	if !c.InProcedure {
		return c.atOwner(c.key(1))
	}
	old, err := c.lookUp(c.key(1), kv.ItemZSet, []byte(member))
	if err == nil && math.IsNaN(scoreOf(old[0])+score) {
		err = failf("resulting score is not a number (NaN)")
	}
	if err == nil {
		_, err = c.edit(c.key(1), scored(member, score))
	}
	c.double(score)
	return err
}

func zincrby(c *Call) error {
	by, err := c.float(2)
	if err != nil {
		return err
	}
	return c.incrementScore(c.word(3), by)
}

// scoreOf returns the score of a member, 0 if it is not there.
func scoreOf(m coordinator.Shown) float64 {
	n, err := kv.ParseNumber(string(m.Data))
	if err != nil {
		return 0
	}
	return givenScore(n.Float())
}

func (c *Call) score(m coordinator.Shown) {
	if !m.There {
		c.null()
		return
	}
	c.double(scoreOf(m))
}

func zscore(c *Call) error {
	found, err := c.lookUp(c.key(1), kv.ItemZSet, c.args[2])
	if err != nil {
		return err
	}
	c.score(found[0])
	return nil
}

func zmscore(c *Call) error {
	found, err := c.lookUp(c.key(1), kv.ItemZSet, c.args[2:]...)
	if err != nil {
		return err
	}
	c.array(len(found))
	for _, m := range found {
		c.score(m)
	}
	return nil
}

func zscan(c *Call) error {
	return c.scanItems(kv.ItemZSet, 2, func(m coordinator.Shown) {
		c.text(m.Name)
		c.text(formatDouble(scoreOf(m)))
	})
}

func zrandmember(c *Call) error {
	withScores := c.is(3, "WITHSCORES")
	if len(c.args) > 4 || len(c.args) == 4 && !withScores {
		return errSyntax
	}
	n, single, err := c.many()
	if err != nil {
		return err
	}
	members, err := c.drawn(kv.ItemZSet, n, !withScores)
	switch {
	case err != nil:
		return err
	case single && len(members) == 0:
		c.null()
	case single:
		c.text(members[0].Name)
	case withScores:
		c.couples(len(members), func(i int) {
			c.text(members[i].Name)
			c.double(scoreOf(*members[i]))
		})
	default:
		c.array(len(members))
		c.drawnNames(members)
	}
	return nil
}
