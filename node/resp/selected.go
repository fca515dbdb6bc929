package resp

import (
	"iter"
	"math"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads members of sorted sets in the order of their scores, or by name, and does
// what commands ask to be done with them.

func positionOf(m coordinator.Scored) kv.Place { return kv.Place{Score: m.Score.Float(), Name: m.Name} }

// scoredBytes is about how much memory a member takes.
func scoredBytes(m coordinator.Scored) int { return itemOverhead + len(m.Name) + len(m.NameTail) }

// membersByScore reads members in the order of their scores and stored names. About so many are needed.
func (c *Call) membersByScore(key kv.Key, q kv.Scores, about int64) iter.Seq2[coordinator.Scored, error] {
	return func(yield func(coordinator.Scored, error) bool) {
		q.Limit = int(max(1, min(about, coordinator.MaxRange)))
		for {
			found, more, err := c.Store().ByScore(c.Ctx, coordinator.ByScore{Options: c.Options(), Key: key, Scores: q})
			if err == nil && len(found) == 0 && q.After == nil {
				err = c.checkType(key, kv.ItemZSet)
			}
			if err != nil {
				yield(coordinator.Scored{}, err)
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

// selectMembers returns the members that are meant, in its order.
func (c *Call) selectMembers(key kv.Key, s selection) ([]coordinator.Scored, error) {
	switch s.by {
	case byRank:
		return c.selectByRank(key, s)
	case byScore:
		return c.selectByScore(key, s.scores, s.offset, s.limit)
	default:
		return c.selectByName(key, s)
	}
}

// selectByScore returns most members of a range of scores behind the first ones; all, if most < 0.
func (c *Call) selectByScore(key kv.Key, q kv.Scores, offset, most int64) (found []coordinator.Scored, err error) {
	if offset < 0 || most == 0 {
		return nil, c.checkType(key, kv.ItemZSet)
	}
	if offset == 0 && most < 0 && math.IsInf(q.From, -1) && math.IsInf(q.To, 1) {
		return c.selectAll(key, q)
	}
	q.Skip = int(min(offset, math.MaxInt32))
	about := int64(coordinator.MaxRange)
	if most > 0 {
		about = most
	}
	for m, err := range c.membersByScore(key, q, about) {
		if err != nil {
			return nil, err
		}
		if err := c.Reserve(scoredBytes(m)); err != nil {
			return nil, err
		}
		if found = append(found, m); int64(len(found)) == most {
			break
		}
	}
	return c.inRedisOrder(key, q, found, offset > 0, int64(len(found)) == most)
}

// selectAll returns all members. To list them by name and to sort them here takes one question to
// the owners, not two.
func (c *Call) selectAll(key kv.Key, q kv.Scores) ([]coordinator.Scored, error) {
	items, err := c.listItems(key, coordinator.Range{Kind: kv.ItemZSet}, false)
	if err != nil {
		return nil, err
	}
	found := make([]coordinator.Scored, 0, len(items))
	for _, m := range items {
		if score, err := kv.ParseNumber(string(m.Data)); err == nil {
			found = append(found, coordinator.Scored{Name: m.Name, Score: score})
		}
	}
	slices.SortFunc(found, func(a, b coordinator.Scored) int { return q.Order(positionOf(a), positionOf(b)) })
	return found, nil
}

// selectByRank counts ranks from the last member if both do.
func (c *Call) selectByRank(key kv.Key, s selection) ([]coordinator.Scored, error) {
	first, last := s.first, s.last
	if first < 0 != (last < 0) && last != -1 {
		n, err := c.Store().Count(c.Ctx, c.Options(), key, kv.ItemZSet)
		if err != nil {
			return nil, err
		}
		if first < 0 {
			first = max(0, int64(n)+first)
		} else {
			last += int64(n)
		}
		if last < 0 {
			last, first = 0, 1 // none
		}
	}
	q := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: s.reverse}
	switch {
	case last == -1 && first >= 0:
		return c.selectByScore(key, q, first, -1)
	case first > last:
		return c.selectByScore(key, q, 0, 0)
	case first >= 0:
		return c.selectByScore(key, q, first, last-first+1)
	}
	q.Reverse = !q.Reverse // both count from the other end
	found, err := c.selectByScore(key, q, -last-1, last-first+1)
	slices.Reverse(found)
	return found, err
}

func (c *Call) selectByName(key kv.Key, s selection) ([]coordinator.Scored, error) {
	if s.empty || s.offset < 0 || s.limit == 0 {
		return nil, c.checkType(key, kv.ItemZSet)
	}
	s.names.Kind = kv.ItemZSet
	if s.limit > 0 && !s.reverse {
		s.names.Limit = int(min(s.offset+s.limit, math.MaxInt32))
	}
	items, err := c.listByName(key, s.names)
	if err != nil {
		return nil, err
	}
	if s.reverse {
		slices.Reverse(items)
	}
	items = items[min(s.offset, int64(len(items))):]
	if s.limit > 0 {
		items = items[:min(s.limit, int64(len(items)))]
	}
	found := make([]coordinator.Scored, len(items))
	for i, m := range items {
		found[i].Name = m.Name
	}
	return found, nil
}

// zrangeHandler answers the members that a command of this form asks for.
func zrangeHandler(form selection) func(*Call) error {
	return func(c *Call) error {
		s, err := c.parseSelection(form)
		if err != nil {
			return err
		}
		found, err := c.selectMembers(c.Key(1), s)
		if err != nil {
			return err
		}
		c.writeMembers(found, s.withScores)
		return nil
	}
}

// writeMembers answers members of a sorted set, with their scores or without.
func (c *Call) writeMembers(found []coordinator.Scored, withScores bool) {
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

func zcountHandler(by rangeKind) func(*Call) error {
	return func(c *Call) error {
		s, err := c.parseSelection(selection{by: by})
		if err != nil {
			return err
		}
		if by == byScore {
			return c.writeScoreCount(s.scores)
		}
		found, err := c.selectMembers(c.Key(1), s)
		c.WriteInt(int64(len(found)))
		return err
	}
}

// writeScoreCount answers how many members are in a range of scores.
func (c *Call) writeScoreCount(q kv.Scores) error {
	n, err := c.Store().CountScores(c.Ctx, coordinator.ByScore{Options: c.Options(), Key: c.Key(1), Scores: q})
	if err == nil && n == 0 {
		err = c.checkType(c.Key(1), kv.ItemZSet)
	}
	c.WriteInt(int64(n))
	return err
}

// zremRangeHandler removes the members in a range. A home finds and removes them in one step, unless they
// are too many for that.
func zremRangeHandler(by rangeKind) func(*Call) error {
	return func(c *Call) error {
		if !c.InProcedure && c.HasHomes() {
			if err := c.ForwardToHome(c.Key(1)); !IsTooLarge(err) {
				return err
			}
		}
		s, err := c.parseSelection(selection{by: by})
		if err != nil {
			return err
		}
		found, err := c.selectMembers(c.Key(1), s)
		if err != nil {
			return err
		}
		gone, err := c.removeMembers(c.Key(1), found)
		c.WriteInt(int64(gone))
		return err
	}
}

// removeMembers removes members, and returns how many were there.
func (c *Call) removeMembers(key kv.Key, found []coordinator.Scored) (int, error) {
	names := make([]string, len(found))
	for i, m := range found {
		names[i] = m.Name
	}
	return c.removeItems(key, kv.ItemZSet, names...)
}

func zpopHandler(highest bool) func(*Call) error {
	return func(c *Call) error {
		n, single, err := c.ParsePopCount()
		if err != nil {
			return err
		}
		found, err := c.selectByScore(c.Key(1), kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: highest}, 0, n)
		if err == nil {
			_, err = c.removeMembers(c.Key(1), found)
		}
		if err != nil {
			return err
		}
		if single && len(found) == 1 {
			c.WriteArray(2)
			c.WriteText(found[0].Name)
			c.WriteDouble(clientScore(found[0].Score.Float()))
			return nil
		}
		c.writeMembers(found, true)
		return nil
	}
}

// zrankHandler answers how many members come before one.
func zrankHandler(reverse bool) func(*Call) error {
	return func(c *Call) error {
		found, err := c.readItems(c.Key(1), kv.ItemZSet, c.Args[2])
		if err != nil {
			return err
		}
		if !found[0].There {
			c.WriteNull()
			return nil
		}
		before := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: !reverse}
		score := storedScore(scoreOf(found[0]))
		before.After = &kv.Place{Score: score, Name: storedItem(kv.ItemZSet, found[0].Name).Name}
		n, err := c.Store().CountScores(c.Ctx, coordinator.ByScore{Options: c.Options(), Key: c.Key(1), Scores: before})
		if err != nil {
			return err
		}
		correction, err := c.rankCorrection(c.Key(1), found[0].Name, score, reverse)
		c.WriteInt(int64(n) + int64(correction))
		return err
	}
}
