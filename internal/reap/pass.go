package reap

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// pass is one look at all records of a partition.
type pass struct {
	*Reaper
	Result

	partition uint16
	pending   []candidate
	leaf      leaf
	own       kv.Record // that of the key ownKey
	ownKey    kv.Key
	young     int // receipts for youngOf in a row that were not due
	youngOf   kv.Key
	due       bool          // something was
	next      time.Time     // when the first of what is not due may be
	owed      time.Duration // of waiting, for what was looked at
	err       error         // the last
}

// candidate is an item with the time of its tombstone, if it has one.
type candidate struct {
	Item

	deleted time.Time
	waits   bool // for items or receipts that are still there
}

// leaf are the candidates of one leaf that may have to wait for what comes later in it.
type leaf struct {
	number uint8
	list   []*candidate
	byKey  map[kv.Key]*candidate
}

// meet notes that an item is there.
func (l *leaf) meet(item kv.Key) {
	if c := l.byKey[item.Own()]; c != nil && c.endsKey() {
		c.waits = true
	}
	if of, _, ok := item.Received(); ok && l.byKey[of] != nil {
		l.byKey[of].waits = true
	}
}

// maxHeld bounds the candidates that wait for the end of a leaf: it may have millions of
// items. Members look for themselves what is left, the reaper first.
const maxHeld = 16 * MaxItems

func (l *leaf) add(c *candidate) {
	if l.byKey == nil {
		l.byKey = make(map[kv.Key]*candidate)
	}
	l.list, l.byKey[c.Key] = append(l.list, c), c
}

func (p *pass) run(ctx context.Context) error {
	after := kv.Key{}
	for more := true; more; {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		var seen int
		after, seen, more = p.scan(after)
		for len(p.pending) >= MaxItems {
			p.reapFirst(ctx, MaxItems)
		}
		p.pace(ctx, seen)
	}
	p.endLeaf()
	for len(p.pending) > 0 {
		p.reapFirst(ctx, min(len(p.pending), MaxItems))
	}
	return p.err
}

// scan looks at the next records after a key and returns the last of them, how
// many they were, and whether there are more.
func (p *pass) scan(after kv.Key) (last kv.Key, seen int, more bool) {
	last = after
	err := p.Local.Scan(p.partition, after, func(key kv.Key, r kv.Record, digest uint64) error {
		if seen == batchLen {
			return errBatch
		}
		last = key
		seen++
		p.look(key, r, digest)
		if p.young == manyYoung {
			last, p.young = lastReceipt(key), 0
			return errBatch
		}
		return nil
	})
	if more = errors.Is(err, errBatch); err != nil && !more {
		p.err = fmt.Errorf("scan: %w", err)
	}
	return last, seen, more
}

// look notes what may be taken out of a record.
func (p *pass) look(key kv.Key, r kv.Record, digest uint64) {
	if key.Leaf() != p.leaf.number {
		p.endLeaf()
		p.leaf.number = key.Leaf()
	}
	if key.Kind != 0 {
		p.leaf.meet(key)
	}
	s := subject{key: key, record: r, latest: p.Latest != nil && p.Latest(key.Bucket)}
	if key.Kind != 0 && key.Kind != kv.ItemReceipt {
		var err error
		if s.own, err = p.ownOf(key); err != nil {
			p.err = fmt.Errorf("the own record of %v: %w", key, err)
			return
		}
	}
	it, ok := p.judge(s, p.Now())
	p.youngReceipt(key, ok)
	if !ok {
		p.next = earlier(p.next, p.Rules.next(s, p.Now()))
		return
	}
	it.Digest = digest
	c := candidate{Item: it}
	for _, v := range r.Live {
		if v.Value.Kind == kv.KindTombstone && slices.Contains(it.Drop, v.Dot) {
			c.deleted = earlier(c.deleted, v.Value.Stamp.Time())
		}
	}
	if it.endsKey() || it.Counted {
		if p.leaf.add(&c); len(p.leaf.list) >= maxHeld {
			p.endLeaf()
		}
		return
	}
	p.due = true
	p.pending = append(p.pending, c)
}

// manyYoung is after how many receipts for one record, none of which is due, the others
// are passed over: their write ids are younger. A busy counter has a million.
const manyYoung = 64

// youngReceipt counts the receipts for one record that are not due, in a row.
func (p *pass) youngReceipt(key kv.Key, due bool) {
	of, _, ok := key.Received()
	switch {
	case !ok || due:
		p.young = 0
	case of != p.youngOf:
		p.young, p.youngOf = 1, of
	default:
		p.young++
	}
}

// lastReceipt is the last key that a receipt for the same record can have.
func lastReceipt(key kv.Key) kv.Key {
	of, id, _ := key.Received()
	for i := range id {
		id[i] = 0xff
	}
	return of.Receipt(id)
}

// ownOf returns the own record of the key that an item is under.
func (p *pass) ownOf(item kv.Key) (kv.Record, error) {
	if key := item.Own(); key != p.ownKey {
		r, err := p.Local.Get(p.partition, key)
		if err != nil {
			return kv.Record{}, err
		}
		p.own, p.ownKey = r, key
	}
	return p.own, nil
}

// endLeaf goes on with the candidates of a leaf that have nothing to wait for.
func (p *pass) endLeaf() {
	for _, c := range p.leaf.list {
		if !c.waits {
			p.due = true
			p.pending = append(p.pending, *c)
		}
	}
	p.leaf = leaf{}
}

// reapFirst tries to reap the first n candidates.
func (p *pass) reapFirst(ctx context.Context, n int) {
	batch := p.pending[:n]
	p.pending = p.pending[n:]
	items := make([]Item, n)
	for i, c := range batch {
		items[i] = c.Item
	}
	done, err := p.reapItems(ctx, items)
	if err != nil {
		p.err = err
		p.Refused++
	}
	for _, c := range batch {
		if !slices.ContainsFunc(done, func(it Item) bool { return it.Key == c.Key }) {
			p.Oldest = earlier(p.Oldest, c.deleted)
		}
	}
}

// reapItems returns the items that all members confirmed.
func (p *pass) reapItems(ctx context.Context, items []Item) ([]Item, error) {
	v := p.View()
	for _, id := range members(p.Self, v) {
		if !p.Peers.Connected(id) {
			p.miss(id)
		}
	}
	if len(p.Missing) > 0 {
		return nil, fmt.Errorf("not connected to %v", p.Missing)
	}
	var err error
	for range attempts {
		var done []Item
		if done, err = p.round(ctx, v, items); err == nil {
			return done, nil
		}
		if refused, ok := errors.AsType[*RefusedError](err); !ok || refused.Reason != RefusedNumber {
			break
		}
	}
	return nil, err
}

func (p *pass) miss(id kv.NodeID) {
	if !slices.Contains(p.Missing, id) {
		p.Missing = append(p.Missing, id)
	}
}

// numbersApart is how far the numbers of two rounds are apart at most. If the only member that
// had confirmed a round loses its disk, nobody knows that number any more. Were it given to
// the next round, what a backup has read under it would pass for nothing reaped since.
const numbersApart = 1 << 16

// round carries out one round.
func (p *pass) round(ctx context.Context, v ring.View, items []Item) ([]Item, error) {
	number := max(p.Local.Number(p.partition), p.numbers[p.partition]) + 1 + p.draw(numbersApart)
	rd := newRound(p.Self, v, p.Starts(), p.partition, number, items)
	p.Rounds++
	for to, more := rd.next(); more; to, more = rd.next() {
		if err := p.confirm(ctx, to, rd); err != nil {
			return nil, fmt.Errorf("round %d of partition %d at %v: %w", rd.Number, p.partition, to, err)
		}
	}
	if !rd.confirmed() {
		return nil, nil
	}
	p.Confirmed += len(rd.Items)
	return rd.Items, p.apply(ctx, rd)
}

func (p *pass) confirm(ctx context.Context, to kv.NodeID, rd *round) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	reply, err := p.Peers.Confirm(ctx, to, rd.Request)
	if err == nil {
		p.numbers[p.partition] = max(p.numbers[p.partition], reply.Number)
		err = rd.take(reply)
	}
	if refused, ok := errors.AsType[*RefusedError](err); err != nil && (!ok || refused.Reason != RefusedNumber) {
		p.miss(to)
	}
	return err
}

// apply tells all members, this node last: if it dies before, it will find the
// records again. A member that does not hear of it keeps them, and gives them to
// others, until the next round.
func (p *pass) apply(ctx context.Context, rd *round) error {
	for i := range rd.members {
		to := rd.members[len(rd.members)-1-i]
		reply, err := p.applyAt(ctx, to, rd.Request)
		switch {
		case to != p.Self: // harmless
		case err != nil:
			return fmt.Errorf("reap here: %w", err)
		default:
			for _, done := range reply.Done {
				if done {
					p.Reaped++
				}
			}
		}
	}
	return nil
}

func (p *pass) applyAt(ctx context.Context, to kv.NodeID, req Request) (Reply, error) {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	return p.Peers.Apply(ctx, to, req)
}

// pace waits so that no more than Rate records are looked at in a second.
func (p *pass) pace(ctx context.Context, seen int) {
	p.owed += time.Duration(seen) * time.Second / time.Duration(p.Rate)
	if p.owed >= pause {
		_ = deadline.Sleep(ctx, p.owed)
		p.owed = 0
	}
}
