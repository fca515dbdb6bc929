package datatypes

import (
	"math"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

const combinedSyntax = "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]"

// SortedSetCommands are the commands on sorted sets, apart from [SortedSetPopCommands].
var SortedSetCommands = []command.Spec{
	{
		Name: "zadd", Syntax: "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]", Arity: -4,
		Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: handleZAdd,
		Summary: "Sets the scores of members, and returns how many are new.",
		Differs: "HTTP shows an infinite score as 1.7976931348623155e+308.",
	},
	{
		Name: "zcard", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return writeItemCount(c, kv.ItemZSet) },
		Summary: "Returns the number of members.",
	},
	{
		Name: "zcount", Syntax: "key min max", Arity: 4, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: zcountHandler(byScore),
		Summary: "Counts the members with scores in a range.",
	},
	{
		Name: "zdiff", Syntax: "numkeys key [key ...] [WITHSCORES]", Arity: -3, Flags: command.Reads, Keys: command.CountedKeys, Run: handleZDiff,
		Summary: "Returns the members of the first sorted set that are in none of the others.",
	},
	{
		Name: "zincrby", Syntax: "key increment member", Arity: 4, Flags: command.Writes | command.Fast, Keys: command.OneKey, Run: handleZIncrBy,
		Summary: "Increments the score of a member.",
	},
	{
		Name: "zinter", Syntax: combinedSyntax, Arity: -3, Flags: command.Reads, Keys: command.CountedKeys, Run: handleZInter,
		Summary: "Returns the members that are in all sorted sets.",
	},
	{
		Name: "zintercard", Syntax: "numkeys key [key ...] [LIMIT limit]", Arity: -3, Flags: command.Reads, Keys: command.CountedKeys,
		Run: handleZInterCard, Summary: "Returns how many members are in all sorted sets.",
	},
	{
		Name: "zlexcount", Syntax: "key min max", Arity: 4, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: zcountHandler(byName),
		Summary: "Counts the members with names in a range.",
	},
	{
		Name: "zmscore", Syntax: "key member [member ...]", Arity: -3, Flags: command.Reads | command.Fast, Keys: command.OneKey,
		Run: handleZMScore, Summary: "Returns the scores of members.",
	},
	{
		Name: "zpopmax", Syntax: "key [count]", Arity: -2, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: zpopHandler(true), Summary: "Removes the members with the highest scores, and returns them.",
	},
	{
		Name: "zpopmin", Syntax: "key [count]", Arity: -2, Flags: command.Writes | command.Fast | command.RunsAtHome, Keys: command.OneKey,
		Run: zpopHandler(false), Summary: "Removes the members with the lowest scores, and returns them.",
	},
	{
		Name: "zrandmember", Syntax: "key [count [WITHSCORES]]", Arity: -2, Flags: command.Reads, Keys: command.OneKey, Run: handleZRandMember,
		Summary: "Returns members chosen at random.",
	},
	{
		Name: "zrange", Syntax: "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", Arity: -4, Flags: command.Reads,
		Keys: command.OneKey, Run: zrangeHandler(selection{}),
		Summary: "Returns members in a range of ranks, scores or names.",
	},
	{
		Name: "zrangebylex", Syntax: "key min max [LIMIT offset count]", Arity: -4, Flags: command.Reads, Keys: command.OneKey,
		Run:     zrangeHandler(selection{by: byName}),
		Summary: "Returns members in a range of names.",
	},
	{
		Name: "zrangebyscore", Syntax: "key min max [WITHSCORES] [LIMIT offset count]", Arity: -4, Flags: command.Reads, Keys: command.OneKey,
		Run:     zrangeHandler(selection{by: byScore}),
		Summary: "Returns members in a range of scores.",
	},
	{
		Name: "zrank", Syntax: "key member", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: zrankHandler(false),
		Summary: "Returns the rank of a member in ascending order of score.",
	},
	{
		Name: "zrem", Syntax: "key member [member ...]", Arity: -3, Flags: command.Writes | command.Fast, Keys: command.OneKey,
		Run:     func(c *command.Call) error { return removeNamedItems(c, kv.ItemZSet) },
		Summary: "Removes members and returns how many existed.",
	},
	{
		Name: "zremrangebylex", Syntax: "key min max", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: handleZRemRange,
		Summary: "Removes the members in a range of names.",
	},
	{
		Name: "zremrangebyrank", Syntax: "key start stop", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: handleZRemRange,
		Summary: "Removes the members in a range of ranks.",
	},
	{
		Name: "zremrangebyscore", Syntax: "key min max", Arity: 4, Flags: command.Writes, Keys: command.OneKey, Run: handleZRemRange,
		Summary: "Removes the members in a range of scores.",
	},
	{
		Name: "zrevrange", Syntax: "key start stop [WITHSCORES]", Arity: -4, Flags: command.Reads, Keys: command.OneKey,
		Run:     zrangeHandler(selection{reverse: true}),
		Summary: "Returns members in a range of ranks, the highest first.",
	},
	{
		Name: "zrevrangebylex", Syntax: "key max min [LIMIT offset count]", Arity: -4, Flags: command.Reads, Keys: command.OneKey,
		Run:     zrangeHandler(selection{by: byName, reverse: true}),
		Summary: "Returns members in a range of names, the last first.",
	},
	{
		Name: "zrevrangebyscore", Syntax: "key max min [WITHSCORES] [LIMIT offset count]", Arity: -4, Flags: command.Reads, Keys: command.OneKey,
		Run:     zrangeHandler(selection{by: byScore, reverse: true}),
		Summary: "Returns members in a range of scores, the highest first.",
	},
	{
		Name: "zrevrank", Syntax: "key member", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: zrankHandler(true),
		Summary: "Returns the rank of a member in descending order of score.",
	},
	{
		Name: "zscan", Syntax: "key cursor [MATCH pattern] [COUNT count]", Arity: -3, Flags: command.Reads | command.Iterates,
		Keys: command.OneKey, Run: handleZScan, Summary: "Iterates over the members of a sorted set.",
	},
	{
		Name: "zscore", Syntax: "key member", Arity: 3, Flags: command.Reads | command.Fast, Keys: command.OneKey, Run: handleZScore,
		Summary: "Returns the score of a member.",
	},
	{
		Name: "zunion", Syntax: combinedSyntax, Arity: -3, Flags: command.Reads, Keys: command.CountedKeys, Run: handleZUnion,
		Summary: "Returns the members that are in any sorted set.",
	},
}

// zaddOptions holds the options of ZADD.
type zaddOptions struct {
	absent, present, greater, less, countChanged, increment bool

	firstScore int // position of the first score in the arguments
}

func parseZAddOptions(c *command.Call) (a zaddOptions, err error) {
	options := map[string]*bool{
		"nx": &a.absent, "xx": &a.present, "gt": &a.greater, "lt": &a.less, "ch": &a.countChanged, "incr": &a.increment,
	}
	for a.firstScore = 2; a.firstScore < len(c.Args); a.firstScore++ {
		option := options[command.Lower(c.Args[a.firstScore])]
		if option == nil {
			break
		}
		*option = true
	}
	n := len(c.Args) - a.firstScore
	switch {
	case n == 0 || n%2 != 0:
		return a, proto.ErrSyntax
	case a.absent && a.present:
		return a, proto.Errorf("XX and NX options at the same time are not compatible")
	case a.greater && a.less || a.absent && (a.greater || a.less):
		return a, proto.Errorf("GT, LT, and/or NX options at the same time are not compatible")
	case a.increment && n > 2:
		return a, proto.Errorf("INCR option supports a single increment-element pair")
	}
	return a, nil
}

// allowsScore reports whether the options allow setting a member to the given score.
func (a *zaddOptions) allowsScore(old entry, score float64) bool {
	if !old.Exists {
		return !a.present
	}
	was := scoreOf(old)
	return !a.absent && (!a.greater || score > was) && (!a.less || score < was)
}

// isConditional reports whether the command depends on the members' current scores.
func (a *zaddOptions) isConditional() bool {
	return a.absent || a.present || a.greater || a.less || a.countChanged
}

func handleZAdd(c *command.Call) error {
	a, err := parseZAddOptions(c)
	if err != nil {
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
	if a.isConditional() && !c.InProcedure {
		return command.ErrNeedsHome
	}
	if a.increment {
		old, err := a.readOld(c, members)
		if err != nil {
			return err
		}
		return addScore(c, &a, old[0], string(members[0]), scores[0])
	}
	counted, err := sumParts(members, func(part [][]byte) (int, error) {
		some := scores[:len(part)]
		scores = scores[len(part):]
		return setScores(c, &a, part, some)
	})
	c.WriteInt(counted)
	return err
}

// readOld returns the members' current state if the command depends on it, and otherwise empty entries.
func (a *zaddOptions) readOld(c *command.Call, members [][]byte) ([]entry, error) {
	if !a.isConditional() {
		return make([]entry, len(members)), nil
	}
	return readItems(c, c.Key(1), kv.ItemZSet, members...)
}

// setScores stores the scores and returns the number of new members, plus the number of changed ones if
// CH is given.
func setScores(c *command.Call, a *zaddOptions, members [][]byte, scores []float64) (int, error) {
	old, err := a.readOld(c, members)
	if err != nil {
		return 0, err
	}
	set := newOpSet(len(members))
	now := make(map[string]entry, len(members)) // latest state of each member, because the command may repeat a member
	changed := 0
	for i, score := range scores {
		name := string(members[i])
		was, again := now[name]
		if !again {
			was = old[i]
		}
		if !a.allowsScore(was, score) {
			continue
		}
		if was.Exists && scoreOf(was) != score {
			changed++
		}
		op := setScoreOp(name, score)
		now[name] = entry{Exists: true, Data: op.Value}
		set.putOp(op)
	}
	created, err := set.countCreated(c)
	if a.countChanged {
		created += changed
	}
	return created, err
}

// setScoreOp returns the operation that sets a member's score.
func setScoreOp(member string, score float64) coordinator.Op {
	value := kv.NumberOf(storedScore(score)).String()
	return itemOp(coordinator.Op{Verb: coordinator.VerbSet, Value: []byte(value)}, kv.ItemZSet, member)
}

// addScore implements ZADD with the option INCR.
func addScore(c *command.Call, a *zaddOptions, old entry, member string, by float64) error {
	if a.isConditional() && !a.allowsScore(old, scoreOf(old)+by) {
		c.WriteNull()
		return nil
	}
	return incrementScore(c, member, by)
}

func incrementScore(c *command.Call, member string, by float64) error {
	if math.IsInf(by, 0) {
		return addInfiniteScore(c, member, by)
	}
	n, err := incrementNumber(c, itemOp(coordinator.Op{Amount: kv.NumberOf(by)}, kv.ItemZSet, member))
	c.WriteDouble(clientScore(n.Float()))
	return err
}

// addInfiniteScore adds an infinity to a member's score. A replicated counter cannot represent that sum, so
// the score is read and replaced atomically at one replica.
func addInfiniteScore(c *command.Call, member string, score float64) error {
	if !c.InProcedure {
		return command.ErrNeedsHome
	}
	old, err := readItems(c, c.Key(1), kv.ItemZSet, []byte(member))
	if err == nil && math.IsNaN(scoreOf(old[0])+score) {
		err = proto.Errorf("resulting score is not a number (NaN)")
	}
	if err == nil {
		_, err = c.Apply(c.Key(1), setScoreOp(member, score))
	}
	c.WriteDouble(score)
	return err
}

func handleZIncrBy(c *command.Call) error {
	by, err := c.Float(2)
	if err != nil {
		return err
	}
	return incrementScore(c, c.Text(3), by)
}

// scoreOf returns the score of a member, or 0 if the member does not exist.
func scoreOf(m entry) float64 {
	n, err := kv.ParseNumber(string(m.Data))
	if err != nil {
		return 0
	}
	return clientScore(n.Float())
}

func writeScore(c *command.Call, m entry) {
	if !m.Exists {
		c.WriteNull()
		return
	}
	c.WriteDouble(scoreOf(m))
}

func handleZScore(c *command.Call) error {
	found, err := readItems(c, c.Key(1), kv.ItemZSet, c.Args[2])
	if err != nil {
		return err
	}
	writeScore(c, found[0])
	return nil
}

func handleZMScore(c *command.Call) error {
	return writeNamedItems(c, kv.ItemZSet, func(m entry) { writeScore(c, m) })
}

func handleZScan(c *command.Call) error {
	return scanItems(c, kv.ItemZSet, 2, func(m entry) {
		c.WriteText(m.Name)
		c.WriteText(proto.FormatDouble(scoreOf(m)))
	})
}

func handleZRandMember(c *command.Call) error {
	return writeRandomItems(c, kv.ItemZSet, "WITHSCORES", func(member *entry) { c.WriteDouble(scoreOf(*member)) })
}

// maxStoredScore is the highest score that is stored. It represents infinity, which JSON cannot express.
// Adding an ordinary number to it leaves it unchanged.
const maxStoredScore = 0x1.ffffffffffffep+1023

// storedScore converts a client's score to its stored form. It replaces ±Inf by ±maxStoredScore.
func storedScore(f float64) float64 { return max(-maxStoredScore, min(maxStoredScore, f)) }

// clientScore is the inverse of storedScore.
func clientScore(f float64) float64 {
	if math.Abs(f) < maxStoredScore {
		return f
	}
	return math.Inf(int(math.Copysign(1, f)))
}
