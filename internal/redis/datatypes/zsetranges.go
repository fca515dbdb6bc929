package datatypes

import (
	"iter"
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// selection describes a range of sorted set members by rank, by score or by name.
type selection struct {
	by      rangeKind
	reverse bool // list the members in descending order

	first, last int64 // inclusive range of ranks
	scores      kv.Scores
	names       coordinator.Range
	empty       bool // the bounds exclude every possible name

	withScores    bool
	limited       bool
	offset, limit int64 // the option LIMIT; a negative limit means all members
}

// rangeKind says whether the bounds of a selection are ranks, scores or names.
type rangeKind uint8

const (
	byRank rangeKind = iota
	byScore
	byName
)

// parseSelection completes s with the range and the options that follow the key.
func parseSelection(c *command.Call, s selection) (selection, error) {
	s.limit = -1
	if err := parseSelectionOptions(c, &s); err != nil {
		return s, err
	}
	low, high := 2, 3
	if s.reverse && s.by != byRank {
		low, high = 3, 2
	}
	var err error
	switch s.by {
	case byRank:
		if s.first, err = c.Int(2); err == nil {
			s.last, err = c.Int(3)
		}
	case byScore:
		s.scores.Reverse = s.reverse
		if s.scores.From, err = parseScoreBound(c.Args[low], math.Inf(1)); err == nil {
			s.scores.To, err = parseScoreBound(c.Args[high], math.Inf(-1))
		}
	case byName:
		s.names, s.empty, err = parseNameBounds(c.Args[low], c.Args[high])
	}
	return s, err
}

// parseSelectionOptions parses the options that follow the range. Only ZRANGE accepts BYSCORE, BYLEX and REV.
func parseSelectionOptions(c *command.Call, s *selection) error {
	var scores, names bool
	options, limits := map[string]*bool{"withscores": &s.withScores}, s.by != byRank
	if command.Lower(c.Args[0]) == "zrange" {
		options["byscore"], options["bylex"], options["rev"], limits = &scores, &names, &s.reverse, true
	} else if s.by == byName {
		options = nil
	}
	for i := 4; i < len(c.Args); i++ {
		if option := options[command.Lower(c.Args[i])]; option != nil {
			*option = true
			continue
		}
		if !limits || !c.IsOption(i, "LIMIT") || i+2 >= len(c.Args) {
			return proto.ErrSyntax
		}
		if err := parseLimitOption(c, s, i+1); err != nil {
			return err
		}
		i += 2
	}
	switch {
	case scores && names:
		return proto.ErrSyntax
	case scores:
		s.by = byScore
	case names:
		s.by = byName
	}
	return s.checkOptions()
}

func parseLimitOption(c *command.Call, s *selection, i int) (err error) {
	s.limited = true
	if s.offset, err = c.Int(i); err == nil {
		s.limit, err = c.Int(i + 1)
	}
	return err
}

func (s *selection) checkOptions() error {
	switch {
	case s.limited && s.by == byRank:
		return proto.Errorf("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
	case s.withScores && s.by == byName:
		return proto.Errorf("syntax error, WITHSCORES not supported in combination with BYLEX")
	}
	return nil
}

// parseScoreBound parses one bound of a score range. It makes an exclusive bound inclusive by moving it to
// the next float towards inward, which is +Inf for a lower bound and -Inf for an upper bound.
func parseScoreBound(arg []byte, inward float64) (float64, error) {
	excluded := len(arg) > 0 && arg[0] == '('
	if excluded {
		arg = arg[1:]
	}
	f, err := proto.ParseFloat(arg)
	if err != nil {
		return 0, proto.Errorf("min or max is not a float")
	}
	switch {
	case excluded:
		f = math.Nextafter(storedScore(f), inward)
	// The range starts at +Inf or ends at -Inf. An infinite score is stored as a huge finite number, so
	// convert the bound likewise, or it would match nothing.
	case f == inward:
		f = storedScore(f)
	}
	return f, nil
}

// parseNameBounds parses the bounds of a lexicographic range. Each has the form "[a", "(a", "-" or "+".
func parseNameBounds(low, high []byte) (r coordinator.Range, none bool, err error) {
	from, first, err := parseNameBound(low, '(')
	if err != nil {
		return r, false, err
	}
	to, last, err := parseNameBound(high, '[')
	if err != nil {
		return r, false, err
	}
	if first == '+' || last == '-' || last != '+' && from >= to {
		return r, true, nil
	}
	return coordinator.Range{From: from, To: to}, false, nil
}

// parseNameBound parses one bound of a lexicographic range. It returns the name in its stored form, and the
// bound's first byte, such as '[' or '('. If that byte equals the second argument, parseNameBound appends a
// zero byte to the name, which moves the bound just past the name.
func parseNameBound(arg []byte, after byte) (name string, kind byte, err error) {
	switch {
	case len(arg) == 1 && (arg[0] == '-' || arg[0] == '+'):
		return "", arg[0], nil
	case len(arg) == 0 || arg[0] != '[' && arg[0] != '(':
		return "", 0, proto.Errorf("min or max not valid string range item")
	}
	name = escapeName(string(arg[1:]))
	if arg[0] == after {
		name += "\x00"
	}
	return name, arg[0], nil
}

func positionOf(m coordinator.ScoredMember) kv.Place {
	return kv.Place{Score: m.Score.Float(), Name: m.Name}
}

// scoredBytes estimates the memory of a member.
func scoredBytes(m coordinator.ScoredMember) int { return itemOverhead + len(m.Name) + len(m.NameTail) }

// membersByScore iterates over members in the order of score and stored name. The caller's estimate of how
// many it needs sets the size of the first page.
func membersByScore(c *command.Call, key kv.Key, q kv.Scores, estimate int64) iter.Seq2[coordinator.ScoredMember, error] {
	return func(yield func(coordinator.ScoredMember, error) bool) {
		q.Limit = int(max(1, min(estimate, coordinator.MaxRange)))
		for {
			found, more, err := c.ByScore(key, q)
			if err == nil && len(found) == 0 && q.After == nil {
				err = checkType(c, key, kv.ItemZSet)
			}
			if err != nil {
				yield(coordinator.ScoredMember{}, err)
				return
			}
			for _, m := range found {
				if !yield(m, nil) {
					return
				}
			}
			if !more {
				return
			}
			last := positionOf(found[len(found)-1])
			q.After, q.Skip, q.Limit = &last, 0, min(4*q.Limit, coordinator.MaxRange)
		}
	}
}

// selectMembers returns the members of a selection, in the selection's order.
func selectMembers(c *command.Call, key kv.Key, s selection) ([]coordinator.ScoredMember, error) {
	switch s.by {
	case byRank:
		return selectByRank(c, key, s)
	case byScore:
		return selectByScore(c, key, s.scores, s.offset, s.limit)
	default:
		return selectByName(c, key, s)
	}
}

// selectByScore returns up to limit members in a range of scores, after skipping offset members. A negative
// limit means all.
func selectByScore(c *command.Call, key kv.Key, q kv.Scores, offset, limit int64) (found []coordinator.ScoredMember, err error) {
	if offset < 0 || limit == 0 {
		return nil, checkType(c, key, kv.ItemZSet)
	}
	if offset == 0 && limit < 0 && math.IsInf(q.From, -1) && math.IsInf(q.To, 1) {
		return selectAll(c, key, q)
	}
	q.Skip = int(min(offset, math.MaxInt32))
	estimate := int64(coordinator.MaxRange)
	if limit > 0 {
		estimate = limit
	}
	for m, err := range membersByScore(c, key, q, estimate) {
		if err != nil {
			return nil, err
		}
		if err := c.Reserve(scoredBytes(m)); err != nil {
			return nil, err
		}
		if found = append(found, m); int64(len(found)) == limit {
			break
		}
	}
	return inRedisOrder(c, key, q, found, offset > 0, int64(len(found)) == limit)
}

// selectAll returns all members in the order of q. It lists them by name and sorts them here, which takes one
// round trip to the replicas. A query by score would take two.
func selectAll(c *command.Call, key kv.Key, q kv.Scores) ([]coordinator.ScoredMember, error) {
	items, err := listItems(c, key, coordinator.Range{Kind: kv.ItemZSet}, false)
	if err != nil {
		return nil, err
	}
	found := make([]coordinator.ScoredMember, 0, len(items))
	for _, m := range items {
		if score, err := kv.ParseNumber(string(m.Data)); err == nil {
			found = append(found, coordinator.ScoredMember{Name: m.Name, Score: score})
		}
	}
	slices.SortFunc(found, func(a, b coordinator.ScoredMember) int { return q.Order(positionOf(a), positionOf(b)) })
	return found, nil
}

// selectByRank returns the members in a range of ranks. If both ranks are negative, it reads backwards from
// the last member, which avoids counting the members.
func selectByRank(c *command.Call, key kv.Key, s selection) ([]coordinator.ScoredMember, error) {
	first, last := s.first, s.last
	if first < 0 != (last < 0) && last != -1 {
		n, err := c.Count(key, kv.ItemZSet)
		if err != nil {
			return nil, err
		}
		if first < 0 {
			first = max(0, int64(n)+first)
		} else {
			last += int64(n)
		}
		if last < 0 {
			last, first = 0, 1 // the range is empty
		}
	}
	q := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: s.reverse}
	switch {
	case last == -1 && first >= 0:
		return selectByScore(c, key, q, first, -1)
	case first > last:
		return selectByScore(c, key, q, 0, 0)
	case first >= 0:
		return selectByScore(c, key, q, first, last-first+1)
	}
	q.Reverse = !q.Reverse // both ranks are negative, so they count backwards from the last member
	found, err := selectByScore(c, key, q, -last-1, last-first+1)
	slices.Reverse(found)
	return found, err
}

func selectByName(c *command.Call, key kv.Key, s selection) ([]coordinator.ScoredMember, error) {
	if s.empty || s.offset < 0 || s.limit == 0 {
		return nil, checkType(c, key, kv.ItemZSet)
	}
	s.names.Kind = kv.ItemZSet
	if s.limit > 0 {
		if s.reverse {
			return selectLastByName(c, key, s)
		}
		s.names.Limit = int(min(s.offset+s.limit, math.MaxInt32))
	}
	items, err := listByName(c, key, s.names)
	return s.applyOrderAndLimit(items), err
}

// applyOrderAndLimit selects from the items of a lexicographic range, which are in ascending order.
func (s *selection) applyOrderAndLimit(items []entry) []coordinator.ScoredMember {
	if s.reverse {
		slices.Reverse(items)
	}
	items = items[min(s.offset, int64(len(items))):]
	if s.limit > 0 {
		items = items[:min(s.limit, int64(len(items)))]
	}
	found := make([]coordinator.ScoredMember, len(items))
	for i, m := range items {
		found[i].Name = m.Name
	}
	return found
}

// zrangeHandler returns the handler of a variant of ZRANGE. The argument form holds the options that the
// command's name implies, such as REV for ZREVRANGE.
func zrangeHandler(form selection) func(*command.Call) error {
	return func(c *command.Call) error {
		s, err := parseSelection(c, form)
		if err != nil {
			return err
		}
		found, err := selectMembers(c, c.Key(1), s)
		if err != nil {
			return err
		}
		writeMembers(c, found, s.withScores)
		return nil
	}
}

// writeMembers writes an array of sorted set members, optionally with their scores.
func writeMembers(c *command.Call, found []coordinator.ScoredMember, withScores bool) {
	if withScores {
		c.WritePairs(len(found), func(i int) {
			c.WriteText(found[i].Name)
			c.WriteDouble(clientScore(found[i].Score.Float()))
		})
		return
	}
	c.WriteArray(len(found))
	for _, m := range found {
		c.WriteText(m.Name)
	}
}

func zcountHandler(by rangeKind) func(*command.Call) error {
	return func(c *command.Call) error {
		s, err := parseSelection(c, selection{by: by})
		if err != nil {
			return err
		}
		if by == byScore {
			return writeScoreCount(c, s.scores)
		}
		n, err := countByName(c, c.Key(1), s)
		c.WriteInt(int64(n))
		return err
	}
}

// writeScoreCount replies with the number of members in a range of scores.
func writeScoreCount(c *command.Call, q kv.Scores) error {
	n, err := c.CountScores(c.Key(1), q)
	if err == nil && n == 0 {
		err = checkType(c, c.Key(1), kv.ItemZSet)
	}
	c.WriteInt(int64(n))
	return err
}

// removeMembers removes members of a sorted set and returns how many of them existed.
func removeMembers(c *command.Call, key kv.Key, found []coordinator.ScoredMember) (int, error) {
	names := make([]string, len(found))
	for i, m := range found {
		names[i] = m.Name
	}
	return removeItems(c, key, kv.ItemZSet, names...)
}

// zrankHandler returns the handler of ZRANK or ZREVRANK.
func zrankHandler(reverse bool) func(*command.Call) error {
	return func(c *command.Call) error {
		found, err := readItems(c, c.Key(1), kv.ItemZSet, c.Args[2])
		if err != nil {
			return err
		}
		if !found[0].Exists {
			c.WriteNull()
			return nil
		}
		before := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: !reverse}
		score := storedScore(scoreOf(found[0]))
		before.After = &kv.Place{Score: score, Name: storedItem(kv.ItemZSet, found[0].Name).Name}
		n, err := c.CountScores(c.Key(1), before)
		if err != nil {
			return err
		}
		correction, err := rankCorrection(c, c.Key(1), found[0].Name, score, reverse)
		c.WriteInt(int64(n) + int64(correction))
		return err
	}
}
