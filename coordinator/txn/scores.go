package txn

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// This file reads sorted sets by score: from the cluster, with what the program has changed.

// moved is a member that the program has changed.
type moved struct {
	was, is       kv.Place
	stood, stands bool
	now           coordinator.Scored
}

// moved lists the members that the program has changed.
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

// ByScore returns members of the sorted set by score.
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

// add has the changed members take their places in the window, and before it.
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

// scored reads members from the cluster.
func (d *Draft) scored(ctx context.Context, q kv.Scores) ([]coordinator.Scored, bool, error) {
	got, err := rest(ctx, d, kv.ItemZSet, func(ctx context.Context) (got byScore, err error) {
		got.found, got.more, err = d.source.ByScore(ctx, q)
		return got, err
	})
	return got.found, got.more, err
}

// CountScores returns how many members of the sorted set are in a range.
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

// window is a part of what the cluster has in a range, less what the program has changed.
type window struct {
	members     []coordinator.Scored
	first, last kv.Place
	inside      bool // there are members before it
	skipped     int  // so many
	more        bool // others follow
	none        bool // the range ends before it
}

// changedPrefix says that the program has changed all members from one end of a range up to a place. A script that pops
// members one by one need not read those again that it has popped.
type changedPrefix struct {
	start   float64 // the bound of the range at that end
	reverse bool
	last    *kv.Place // nil: there is no such member
}

// prefixOf returns the changed prefix of the range that q asks for.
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

// window reads enough around the places that are asked for, wherever the changed members were and are.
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

// addPage adds the members of a page that the program has not changed. The changed ones before the first extend prefix.
func (w *window) addPage(page []coordinator.Scored, c *collection, prefix *changedPrefix) {
	for _, m := range page {
		if w.last = placeOf(m); !c.isChanged(m.Name) {
			w.members = append(w.members, m)
		} else if len(w.members) == 0 {
			prefix.last = new(w.last)
		}
	}
}
