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

func placeOf(m coordinator.Scored) kv.Place { return kv.Place{Score: m.Score.Float(), Name: m.Name} }

// scoredBytes is about how much memory a member takes.
func scoredBytes(m coordinator.Scored) int { return shownBytes + len(m.Name) + len(m.NameTail) }

// ranked reads members in the order of their scores and stored names. About so many are needed.
func (c *Call) ranked(key kv.Key, q kv.Scores, about int64) iter.Seq2[coordinator.Scored, error] {
	return func(yield func(coordinator.Scored, error) bool) {
		q.Limit = int(max(1, min(about, coordinator.MaxRange)))
		for {
			found, more, err := c.data().ByScore(c.ctx, coordinator.ByScore{Options: c.options(), Key: key, Scores: q})
			if err == nil && len(found) == 0 && q.After == nil {
				err = c.suits(key, kv.ItemZSet)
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
			last := placeOf(found[len(found)-1])
			q.After, q.Skip, q.Limit = &last, 0, min(4*q.Limit, coordinator.MaxRange)
		}
	}
}

// selected returns the members that are meant, in its order.
func (c *Call) selected(key kv.Key, s selection) ([]coordinator.Scored, error) {
	switch s.by {
	case byRank:
		return c.selectedByRank(key, s)
	case byScore:
		return c.part(key, s.scores, s.offset, s.most)
	default:
		return c.selectedByName(key, s)
	}
}

// part returns most members of a range of scores behind the first ones; all, if most < 0.
func (c *Call) part(key kv.Key, q kv.Scores, offset, most int64) (found []coordinator.Scored, err error) {
	if offset < 0 || most == 0 {
		return nil, c.suits(key, kv.ItemZSet)
	}
	if offset == 0 && most < 0 && math.IsInf(q.From, -1) && math.IsInf(q.To, 1) {
		return c.whole(key, q)
	}
	q.Skip = int(min(offset, math.MaxInt32))
	about := int64(coordinator.MaxRange)
	if most > 0 {
		about = most
	}
	for m, err := range c.ranked(key, q, about) {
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

// whole returns all members. To list them by name and to sort them here takes one question to
// the owners, not two.
func (c *Call) whole(key kv.Key, q kv.Scores) ([]coordinator.Scored, error) {
	items, err := c.list(key, coordinator.Range{Kind: kv.ItemZSet}, false)
	if err != nil {
		return nil, err
	}
	found := make([]coordinator.Scored, 0, len(items))
	for _, m := range items {
		if score, err := kv.ParseNumber(string(m.Data)); err == nil {
			found = append(found, coordinator.Scored{Name: m.Name, Score: score})
		}
	}
	slices.SortFunc(found, func(a, b coordinator.Scored) int { return q.Order(placeOf(a), placeOf(b)) })
	return found, nil
}

// selectedByRank counts ranks from the last member if both do.
func (c *Call) selectedByRank(key kv.Key, s selection) ([]coordinator.Scored, error) {
	first, last := s.first, s.last
	if first < 0 != (last < 0) && last != -1 {
		n, err := c.data().Count(c.ctx, c.options(), key, kv.ItemZSet)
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
		return c.part(key, q, first, -1)
	case first > last:
		return c.part(key, q, 0, 0)
	case first >= 0:
		return c.part(key, q, first, last-first+1)
	}
	q.Reverse = !q.Reverse // both count from the other end
	found, err := c.part(key, q, -last-1, last-first+1)
	slices.Reverse(found)
	return found, err
}

func (c *Call) selectedByName(key kv.Key, s selection) ([]coordinator.Scored, error) {
	if s.none || s.offset < 0 || s.most == 0 {
		return nil, c.suits(key, kv.ItemZSet)
	}
	s.names.Kind = kv.ItemZSet
	if s.most > 0 && !s.reverse {
		s.names.Limit = int(min(s.offset+s.most, math.MaxInt32))
	}
	items, err := c.listByName(key, s.names)
	if err != nil {
		return nil, err
	}
	if s.reverse {
		slices.Reverse(items)
	}
	items = items[min(s.offset, int64(len(items))):]
	if s.most > 0 {
		items = items[:min(s.most, int64(len(items)))]
	}
	found := make([]coordinator.Scored, len(items))
	for i, m := range items {
		found[i].Name = m.Name
	}
	return found, nil
}

// showSelected answers the members that a command of this form asks for.
func showSelected(form selection) func(*Call) error {
	return func(c *Call) error {
		s, err := c.selection(form)
		if err != nil {
			return err
		}
		found, err := c.selected(c.key(1), s)
		if err != nil {
			return err
		}
		c.members(found, s.withScores)
		return nil
	}
}

// members answers members of a sorted set, with their scores or without.
func (c *Call) members(found []coordinator.Scored, withScores bool) {
	if withScores {
		c.couples(len(found), func(i int) {
			c.text(found[i].Name)
			c.double(givenScore(found[i].Score.Float()))
		})
		return
	}
	c.array(len(found))
	for _, m := range found {
		c.text(m.Name)
	}
}

func countSelected(by order) func(*Call) error {
	return func(c *Call) error {
		s, err := c.selection(selection{by: by})
		if err != nil {
			return err
		}
		if by == byScore {
			return c.answerCount(s.scores)
		}
		found, err := c.selected(c.key(1), s)
		c.int(int64(len(found)))
		return err
	}
}

// answerCount answers how many members are in a range of scores.
func (c *Call) answerCount(q kv.Scores) error {
	n, err := c.data().CountScores(c.ctx, coordinator.ByScore{Options: c.options(), Key: c.key(1), Scores: q})
	if err == nil && n == 0 {
		err = c.suits(c.key(1), kv.ItemZSet)
	}
	c.int(int64(n))
	return err
}

// dropSelected removes the members in a range. A home finds and removes them in one step, unless they
// are too many for that.
func dropSelected(by order) func(*Call) error {
	return func(c *Call) error {
		if !c.InProcedure && c.homed() {
			if err := c.atOwner(c.key(1)); !isTooMuch(err) {
				return err
			}
		}
		s, err := c.selection(selection{by: by})
		if err != nil {
			return err
		}
		found, err := c.selected(c.key(1), s)
		if err != nil {
			return err
		}
		gone, err := c.dropScored(c.key(1), found)
		c.int(int64(gone))
		return err
	}
}

// dropScored removes members, and returns how many were there.
func (c *Call) dropScored(key kv.Key, found []coordinator.Scored) (int, error) {
	names := make([]string, len(found))
	for i, m := range found {
		names[i] = m.Name
	}
	return c.drop(key, kv.ItemZSet, names...)
}

func zpop(highest bool) func(*Call) error {
	return func(c *Call) error {
		n, single, err := c.taken()
		if err != nil {
			return err
		}
		found, err := c.part(c.key(1), kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: highest}, 0, n)
		if err == nil {
			_, err = c.dropScored(c.key(1), found)
		}
		if err != nil {
			return err
		}
		if single && len(found) == 1 {
			c.array(2)
			c.text(found[0].Name)
			c.double(givenScore(found[0].Score.Float()))
			return nil
		}
		c.members(found, true)
		return nil
	}
}

// zrank answers how many members come before one.
func zrank(reverse bool) func(*Call) error {
	return func(c *Call) error {
		found, err := c.lookUp(c.key(1), kv.ItemZSet, c.args[2])
		if err != nil {
			return err
		}
		if !found[0].There {
			c.null()
			return nil
		}
		before := kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: !reverse}
		score := storedScore(scoreOf(found[0]))
		before.After = &kv.Place{Score: score, Name: named(kv.ItemZSet, found[0].Name).Name}
		n, err := c.data().CountScores(c.ctx, coordinator.ByScore{Options: c.options(), Key: c.key(1), Scores: before})
		if err != nil {
			return err
		}
		correction, err := c.rankCorrection(c.key(1), found[0].Name, score, reverse)
		c.int(int64(n) + int64(correction))
		return err
	}
}
