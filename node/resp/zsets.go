package resp

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

const (
	combinedSyntax    = "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]"
	noteLinearInCount = "The time grows with the count."
)

var SortedSetCommands = []Spec{
	{
		Name: "zadd", Syntax: "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]", Arity: -4, Flags: Writes | Fast,
		Keys: OneKey, Run: handleZAdd,
		Summary: "Sets the scores of members, and returns how many are new.",
		Differs: "HTTP shows an infinite score as 1.7976931348623155e+308.",
	},
	{
		Name: "zcard", Syntax: "key", Arity: 2, Flags: Reads | Fast, Keys: OneKey,
		Run:     func(c *Call) error { return c.writeItemCount(kv.ItemZSet) },
		Summary: "Returns how many members there are.",
	},
	{
		Name: "zcount", Syntax: "key min max", Arity: 4, Flags: Reads | Fast, Keys: OneKey, Run: zcountHandler(byScore),
		Summary: "Counts the members with scores in a range.",
	},
	{
		Name: "zdiff", Syntax: "numkeys key [key ...] [WITHSCORES]", Arity: -3, Flags: Reads, Keys: CountedKeys, Run: handleZDiff,
		Summary: "Returns the members of the first sorted set that are in none of the others.", Differs: noteReadsAllMembers,
	},
	{
		Name: "zincrby", Syntax: "key increment member", Arity: 4, Flags: Writes | Fast, Keys: OneKey, Run: handleZIncrBy,
		Summary: "Adds to the score of a member.",
	},
	{
		Name: "zinter", Syntax: combinedSyntax, Arity: -3, Flags: Reads, Keys: CountedKeys, Run: handleZInter,
		Summary: "Returns the members that are in all sorted sets.", Differs: noteReadsAllMembers,
	},
	{
		Name: "zintercard", Syntax: "numkeys key [key ...] [LIMIT limit]", Arity: -3, Flags: Reads, Keys: CountedKeys, Run: handleZInterCard,
		Summary: "Returns how many members are in all sorted sets.", Differs: noteReadsAllMembers,
	},
	{
		Name: "zlexcount", Syntax: "key min max", Arity: 4, Flags: Reads | Fast, Keys: OneKey, Run: zcountHandler(byName),
		Summary: "Counts the members with names in a range.", Differs: noteLinearInCount,
	},
	{
		Name: "zmscore", Syntax: "key member [member ...]", Arity: -3, Flags: Reads | Fast, Keys: OneKey, Run: handleZMScore,
		Summary: "Returns the scores of members.",
	},
	{
		Name: "zpopmax", Syntax: "key [count]", Arity: -2, Flags: Writes | Fast | RunsAtHome, Keys: OneKey, Run: zpopHandler(true),
		Summary: "Removes the members with the highest scores, and returns them.",
	},
	{
		Name: "zpopmin", Syntax: "key [count]", Arity: -2, Flags: Writes | Fast | RunsAtHome, Keys: OneKey, Run: zpopHandler(false),
		Summary: "Removes the members with the lowest scores, and returns them.",
	},
	{
		Name: "zrandmember", Syntax: "key [count [WITHSCORES]]", Arity: -2, Flags: Reads, Keys: OneKey, Run: handleZRandMember,
		Summary: "Returns members chosen at random.", Differs: noteLinearTime,
	},
	{
		Name: "zrange", Syntax: "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", Arity: -4, Flags: Reads,
		Keys: OneKey, Run: zrangeHandler(selection{}),
		Summary: "Returns members in a range of ranks, scores or names.",
	},
	{
		Name: "zrangebylex", Syntax: "key min max [LIMIT offset count]", Arity: -4, Flags: Reads, Keys: OneKey,
		Run:     zrangeHandler(selection{by: byName}),
		Summary: "Returns members in a range of names.",
	},
	{
		Name: "zrangebyscore", Syntax: "key min max [WITHSCORES] [LIMIT offset count]", Arity: -4, Flags: Reads, Keys: OneKey,
		Run:     zrangeHandler(selection{by: byScore}),
		Summary: "Returns members in a range of scores.",
	},
	{
		Name: "zrank", Syntax: "key member", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: zrankHandler(false),
		Summary: "Returns how many members have a lower score.",
	},
	{
		Name: "zrem", Syntax: "key member [member ...]", Arity: -3, Flags: Writes | Fast, Keys: OneKey,
		Run:     func(c *Call) error { return c.removeNamedItems(kv.ItemZSet) },
		Summary: "Removes members, and returns how many there were.",
	},
	{
		Name: "zremrangebylex", Syntax: "key min max", Arity: 4, Flags: Writes, Keys: OneKey, Run: zremRangeHandler(byName),
		Summary: "Removes the members in a range of names.",
	},
	{
		Name: "zremrangebyrank", Syntax: "key start stop", Arity: 4, Flags: Writes, Keys: OneKey, Run: zremRangeHandler(byRank),
		Summary: "Removes the members in a range of ranks.",
	},
	{
		Name: "zremrangebyscore", Syntax: "key min max", Arity: 4, Flags: Writes, Keys: OneKey, Run: zremRangeHandler(byScore),
		Summary: "Removes the members in a range of scores.",
	},
	{
		Name: "zrevrange", Syntax: "key start stop [WITHSCORES]", Arity: -4, Flags: Reads, Keys: OneKey,
		Run:     zrangeHandler(selection{reverse: true}),
		Summary: "Returns members in a range of ranks, the highest first.",
	},
	{
		Name: "zrevrangebylex", Syntax: "key max min [LIMIT offset count]", Arity: -4, Flags: Reads, Keys: OneKey,
		Run:     zrangeHandler(selection{by: byName, reverse: true}),
		Summary: "Returns members in a range of names, the last first.",
	},
	{
		Name: "zrevrangebyscore", Syntax: "key max min [WITHSCORES] [LIMIT offset count]", Arity: -4, Flags: Reads, Keys: OneKey,
		Run:     zrangeHandler(selection{by: byScore, reverse: true}),
		Summary: "Returns members in a range of scores, the highest first.",
	},
	{
		Name: "zrevrank", Syntax: "key member", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: zrankHandler(true),
		Summary: "Returns how many members have a higher score.",
	},
	{
		Name: "zscan", Syntax: "key cursor [MATCH pattern] [COUNT count]", Arity: -3, Flags: Reads, Keys: OneKey, Run: handleZScan,
		Summary: "Returns some members, and a cursor for the next.",
	},
	{
		Name: "zscore", Syntax: "key member", Arity: 3, Flags: Reads | Fast, Keys: OneKey, Run: handleZScore,
		Summary: "Returns the score of a member.",
	},
	{
		Name: "zunion", Syntax: combinedSyntax, Arity: -3, Flags: Reads, Keys: CountedKeys, Run: handleZUnion,
		Summary: "Returns the members that are in any sorted set.", Differs: noteReadsAllMembers,
	},
}

// zaddOptions is what ZADD is asked.
type zaddOptions struct {
	absent, present, greater, less, countChanged, increment bool

	firstScore int // where they begin
}

func (c *Call) parseZAddOptions() (a zaddOptions, err error) {
	options := map[string]*bool{
		"nx": &a.absent, "xx": &a.present, "gt": &a.greater, "lt": &a.less, "ch": &a.countChanged, "incr": &a.increment,
	}
	for a.firstScore = 2; a.firstScore < len(c.Args); a.firstScore++ {
		option := options[Lower(c.Args[a.firstScore])]
		if option == nil {
			break
		}
		*option = true
	}
	n := len(c.Args) - a.firstScore
	switch {
	case n == 0 || n%2 != 0:
		return a, ErrSyntax
	case a.absent && a.present:
		return a, Errorf("XX and NX options at the same time are not compatible")
	case a.greater && a.less || a.absent && (a.greater || a.less):
		return a, Errorf("GT, LT, and/or NX options at the same time are not compatible")
	case a.increment && n > 2:
		return a, Errorf("INCR option supports a single increment-element pair")
	}
	return a, nil
}

// allowsScore reports whether a score takes the place of what is there.
func (a *zaddOptions) allowsScore(old coordinator.Shown, score float64) bool {
	if !old.There {
		return !a.present
	}
	was := scoreOf(old)
	return !a.absent && (!a.greater || score > was) && (!a.less || score < was)
}

// isConditional reports whether it must be known what is there.
func (a *zaddOptions) isConditional() bool {
	return a.absent || a.present || a.greater || a.less || a.countChanged
}

func handleZAdd(c *Call) error {
	a, err := c.parseZAddOptions()
	if err != nil {
		return err
	}
	if done, err := c.ForwardIfLarge(2); done {
		return err
	}
	elements := c.Args[a.firstScore:]
	scores, members := make([]float64, len(elements)/2), make([][]byte, len(elements)/2)
	for i := range scores {
		if scores[i], err = c.Float(a.firstScore + 2*i); err != nil {
			return err
		}
		members[i] = elements[2*i+1]
	}
	old := make([]coordinator.Shown, len(members))
	if a.isConditional() {
		if !c.InProcedure {
			return c.ForwardToHome(c.Key(1))
		}
		if old, err = c.readItems(c.Key(1), kv.ItemZSet, members...); err != nil {
			return err
		}
	}
	if a.increment {
		return c.addScore(&a, old[0], string(members[0]), scores[0])
	}
	return c.setScores(&a, old, members, scores)
}

// setScores answers how many members are new, and with CH how many have changed.
func (c *Call) setScores(a *zaddOptions, old []coordinator.Shown, members [][]byte, scores []float64) error {
	set := newOpSet(len(members))
	now := make(map[string]coordinator.Shown, len(members)) // one may be named again
	changed := int64(0)
	for i, score := range scores {
		name := string(members[i])
		was, again := now[name]
		if !again {
			was = old[i]
		}
		if !a.allowsScore(was, score) {
			continue
		}
		if was.There && scoreOf(was) != score {
			changed++
		}
		op := setScoreOp(name, score)
		now[name] = coordinator.Shown{There: true, Data: op.Value}
		set.putOp(op)
	}
	done, err := c.Apply(c.Key(1), set.ops...)
	created := int64(len(done) - countExisting(done))
	if a.countChanged {
		created += changed
	}
	c.WriteInt(created)
	return err
}

// setScoreOp gives a member a score.
func setScoreOp(member string, score float64) coordinator.Op {
	value := kv.NumberOf(storedScore(score)).String()
	return itemOp(coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(value)}, kv.ItemZSet, member)
}

// addScore answers ZADD with INCR.
func (c *Call) addScore(a *zaddOptions, old coordinator.Shown, member string, by float64) error {
	if a.isConditional() && !a.allowsScore(old, scoreOf(old)+by) {
		c.WriteNull()
		return nil
	}
	return c.incrementScore(member, by)
}

func (c *Call) incrementScore(member string, by float64) error {
	if math.IsInf(by, 0) {
		return c.addInfiniteScore(member, by)
	}
	n, err := c.incrementNumber(itemOp(coordinator.Op{Amount: kv.NumberOf(by)}, kv.ItemZSet, member))
	c.WriteDouble(clientScore(n.Float()))
	return err
}

// addInfiniteScore adds an infinite number to a score. Since that is no sum, it is for an owner.
func (c *Call) addInfiniteScore(member string, score float64) error {
	if !c.InProcedure {
		return c.ForwardToHome(c.Key(1))
	}
	old, err := c.readItems(c.Key(1), kv.ItemZSet, []byte(member))
	if err == nil && math.IsNaN(scoreOf(old[0])+score) {
		err = Errorf("resulting score is not a number (NaN)")
	}
	if err == nil {
		_, err = c.Apply(c.Key(1), setScoreOp(member, score))
	}
	c.WriteDouble(score)
	return err
}

func handleZIncrBy(c *Call) error {
	by, err := c.Float(2)
	if err != nil {
		return err
	}
	return c.incrementScore(c.Text(3), by)
}

// scoreOf returns the score of a member, 0 if it is not there.
func scoreOf(m coordinator.Shown) float64 {
	n, err := kv.ParseNumber(string(m.Data))
	if err != nil {
		return 0
	}
	return clientScore(n.Float())
}

func (c *Call) writeScore(m coordinator.Shown) {
	if !m.There {
		c.WriteNull()
		return
	}
	c.WriteDouble(scoreOf(m))
}

func handleZScore(c *Call) error {
	found, err := c.readItems(c.Key(1), kv.ItemZSet, c.Args[2])
	if err != nil {
		return err
	}
	c.writeScore(found[0])
	return nil
}

func handleZMScore(c *Call) error {
	found, err := c.readItems(c.Key(1), kv.ItemZSet, c.Args[2:]...)
	if err != nil {
		return err
	}
	c.WriteArray(len(found))
	for _, m := range found {
		c.writeScore(m)
	}
	return nil
}

func handleZScan(c *Call) error {
	return c.scanItems(kv.ItemZSet, 2, func(m coordinator.Shown) {
		c.WriteText(m.Name)
		c.WriteText(FormatDouble(scoreOf(m)))
	})
}

func handleZRandMember(c *Call) error {
	withScores := c.IsOption(3, "WITHSCORES")
	if len(c.Args) > 4 || len(c.Args) == 4 && !withScores {
		return ErrSyntax
	}
	n, single, err := c.ParseCount()
	if err != nil {
		return err
	}
	members, err := c.sampleItems(kv.ItemZSet, n, !withScores)
	switch {
	case err != nil:
		return err
	case single && len(members) == 0:
		c.WriteNull()
	case single:
		c.WriteText(members[0].Name)
	case withScores:
		c.WritePairs(len(members), func(i int) {
			c.WriteText(members[i].Name)
			c.WriteDouble(scoreOf(*members[i]))
		})
	default:
		c.WriteArray(len(members))
		c.writeSampleNames(members)
	}
	return nil
}
