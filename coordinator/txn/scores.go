package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads sorted sets by score. It merges the stored members with the buffered writes.

// changedMember is a member of the sorted set that the procedure has added, rescored or removed.
type moved struct {
	was, is       kv.Place
	stood, stands bool
	now           coordinator.Scored
}

// changedMembers returns the members of the sorted set that the procedure has changed.
func (d *Draft) moved() (all []moved) {
	all = make([]moved, 0, d.kinds[kv.ItemZSet].changed)
	for name, i := range d.kinds[kv.ItemZSet].known {
		if i.op.Verb == 0 {
			continue
		}
		m := moved{now: coordinator.Scored{Name: name, NameTail: i.op.NameTail}}
		if score, ok := i.was.Score(); ok {
			m.was, m.stood = kv.Place{Score: score, Name: name}, true
		}
		if !i.stands() {
			all = append(all, m)
			continue
		}
		if score, err := kv.ParseNumber(string(i.shown(name).Data)); err == nil {
			m.now.Score = score
			m.is, m.stands = placeOf(m.now), true
		}
		all = append(all, m)
	}
	return all
}

func placeOf(s coordinator.Scored) kv.Place { return kv.Place{Score: s.Score.Float(), Name: s.Name} }

// ByScore returns a page of the members of the sorted set in score order, with the buffered writes applied.
func (d *Draft) ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error) {
	if err := d.open(ctx, q.Key); err != nil {
		return nil, false, err
	}
	changed := d.moved()
	if len(changed) == 0 && !d.kinds[kv.ItemZSet].whole {
		return d.scored(ctx, q.Scores)
	}
	w, err := d.window(ctx, q.Scores, len(changed))
	if err != nil || w.none {
		return nil, false, err
	}
	w.add(&q.Scores, changed)
	found = w.members[min(max(0, q.Skip-w.skipped), len(w.members)):]
	more = w.more || len(found) > q.Limit
	return found[:min(len(found), q.Limit)], more, nil
}

// mergeChanges inserts the changed members that fall into the window, and corrects the number of skipped
// members for changes before the window.
func (w *window) add(q *kv.Scores, changed []moved) {
	for _, m := range changed {
		if w.inside && m.stood && q.Holds(m.was) && q.Order(m.was, w.first) < 0 {
			w.skipped--
		}
		switch {
		case !m.stands || !q.Holds(m.is) || w.more && q.Order(m.is, w.last) > 0:
		case w.inside && q.Order(m.is, w.first) < 0:
			w.skipped++
		default:
			w.members = append(w.members, m.now)
		}
	}
	slices.SortFunc(w.members, func(a, b coordinator.Scored) int { return q.Order(placeOf(a), placeOf(b)) })
}

// readByScore reads stored members from the source, and records a dependency on the result.
func (d *Draft) scored(ctx context.Context, q kv.Scores) ([]coordinator.Scored, bool, error) {
	got, err := rest(ctx, d, kv.ItemZSet, func(ctx context.Context) (got byScore, err error) {
		got.found, got.more, err = d.source.ByScore(ctx, q)
		return got, err
	})
	return got.found, got.more, err
}

// CountScores returns the number of members of the sorted set in a score range, including the buffered
// writes.
func (d *Draft) CountScores(ctx context.Context, q coordinator.ByScore) (n uint64, err error) {
	if err := d.open(ctx, q.Key); err != nil {
		return 0, err
	}
	if c := &d.kinds[kv.ItemZSet]; c.whole {
		d.restOnNone(c)
		for name, i := range c.known {
			if score, ok := i.is.Score(); ok && q.Holds(kv.Place{Score: score, Name: name}) {
				n++
			}
		}
		return n, nil
	}
	counted, err := rest(ctx, d, kv.ItemZSet, func(ctx context.Context) (number, error) {
		n, err := d.source.CountScores(ctx, q.Scores)
		return number(n), err
	})
	n = uint64(counted)
	for _, m := range d.moved() {
		if m.stood && q.Holds(m.was) {
			n--
		}
		if m.stands && q.Holds(m.is) {
			n++
		}
	}
	return n, err
}

// window is a contiguous part of the stored members in a score range, without the members that the procedure
// has changed.
type window struct {
	members     []coordinator.Scored
	first, last kv.Place
	inside      bool // the window starts after the beginning of the range
	skipped     int  // the number of members of the range before the window
	more        bool // more members of the range follow the window
	none        bool // the range ends before the window would start
}

// changedPrefix records that the procedure has changed all members from one end of a score range up to last.
// It saves a script that pops members one by one from reading the popped members again.
type changedPrefix struct {
	start   float64 // the score bound at that end of the range
	reverse bool
	last    *kv.Place // the last member of the prefix; nil if the prefix is empty
}

// prefixOf returns the changed prefix of the range that q selects. It resets the prefix if q selects a
// different range than the previous query.
func (d *Draft) prefixOf(q *kv.Scores) *changedPrefix {
	p := changedPrefix{start: q.From, reverse: q.Reverse}
	if q.Reverse {
		p.start = q.To
	}
	if d.prefix.start != p.start || d.prefix.reverse != p.reverse {
		d.prefix = p
	}
	return &d.prefix
}

func (c *collection) isChanged(name string) bool {
	i := c.known[name]
	return i != nil && i.op.Verb != 0
}

// readWindow reads the stored members that q selects, with enough margin on both sides to allow for any
// positions of the changed members. changed is the number of those members.
func (d *Draft) window(ctx context.Context, q kv.Scores, changed int) (w window, err error) {
	c := &d.kinds[kv.ItemZSet]
	if c.whole {
		d.restOnNone(c)
		for name, i := range c.known {
			if score, ok := i.is.Score(); ok && !c.isChanged(name) && q.Holds(kv.Place{Score: score, Name: name}) {
				w.members = append(w.members, coordinator.Scored{Name: name, NameTail: c.tails[name], Score: kv.NumberOf(score)})
			}
		}
		return w, nil
	}
	need, prefix := q.Limit+1, new(changedPrefix)
	if q.Skip > 0 {
		need += 2 * changed
	} else if q.After == nil {
		prefix = d.prefixOf(&q)
		q.After = prefix.last
	}
	q.Skip, q.Limit = max(0, q.Skip-changed), min(need+1, coordinator.MaxRange)
	w.skipped, w.inside, w.more = q.Skip, q.Skip > 0, true
	for first := true; w.more && len(w.members) < need; first = false {
		var found []coordinator.Scored
		if found, w.more, err = d.scored(ctx, q); err != nil || len(found) == 0 {
			w.none = first && q.Skip > 0
			return w, err
		}
		if first {
			w.first = placeOf(found[0])
		}
		w.addPage(found, c, prefix)
		q.After, q.Skip, q.Limit = new(w.last), 0, min(4*q.Limit, coordinator.MaxRange)
	}
	return w, nil
}

// addPage adds the members of a page that the procedure has not changed. Changed members before the first
// unchanged one extend prefix.
func (w *window) addPage(page []coordinator.Scored, c *collection, prefix *changedPrefix) {
	for _, m := range page {
		if w.last = placeOf(m); !c.isChanged(m.Name) {
			w.members = append(w.members, m)
		} else if len(w.members) == 0 {
			prefix.last = new(w.last)
		}
	}
}
