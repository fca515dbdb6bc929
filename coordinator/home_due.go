package coordinator

import (
	"cmp"
	"context"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// A home writes a change of several records into the key's own record first. The records follow
// once a quorum has that: whoever is the home then brings them. Written at once, a part of a change
// that was never answered could come back later with a disk that alone had it.

// maxDue bounds what the key's own record holds for others, in bytes. A larger change, or one with
// values outside of their records, is written at once.
const maxDue = 256 << 10

// postpone has the key's own record hold the changes, and reports whether it does.
func (in *intent) postpone(base []kv.Record, next []edited) bool {
	var due []kv.Due
	size, least := 0, 2
	if in.parts != nil { // whoever comes again asks for the answer in the group's own record
		least = 1
	}
	for i, key := range in.records()[:len(next)] {
		if !next[i].changes(&base[i]) {
			continue
		}
		if next[i].record.Outside() {
			return false
		}
		d := kv.DueAt(key, in.Key, next[i].record)
		due, size = append(due, d), size+len(d.Record)
		in.mine = append(in.mine, next[i].record.Mine)
	}
	if len(due) < least || size > maxDue {
		return false
	}
	next[0] = edited{record: in.byHome(base[0], base[0]).Owing(due), repeated: true}
	for i := range next[1:] {
		next[i+1] = edited{record: base[i+1]}
	}
	return true
}

// bring stores what the key's own record holds for others, and reports whether there was anything.
func (d *decision) bring(ctx context.Context) (some bool, err error) {
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.partition), Key: d.key})
	if err != nil || own.Home == nil || len(own.Home.Due) == 0 {
		return false, err
	}
	if own.HomeNumber() != d.number {
		if late, err := d.isLate(ctx, own.HomeNumber()); err != nil || late {
			return true, cmp.Or(err, d.restore(ctx, nil))
		}
	}
	return true, d.follow(ctx, own.Home.Due, nil)
}

// follow stores records that are due. mine is what this node has decided just now to be
// [kv.Record.Mine] of each, which does not travel.
func (d *decision) follow(ctx context.Context, due []kv.Due, mine []kv.Mine) error {
	in := d.resending(nil)
	in.due, in.mine = due, mine
	s, err := d.assignLocally(ctx, d.pl, in)
	if err == nil {
		_, err = s.run(ctx)
	}
	if err == nil {
		err = d.settle(s)
	}
	if err != nil {
		d.homes.leave(d.pl.partition, d.number) // so that the next request brings them first
	}
	return err
}

// isLate reports whether a later home than the one with a number has changed items of the key. The later home had
// not heard of the due records, so no quorum had them and no client was answered: they come too late.
func (d *decision) isLate(ctx context.Context, number uint64) (bool, error) {
	for _, kind := range itemKinds {
		for r := (Range{Kind: kind, Limit: MaxRange}); ; {
			found, err := d.collect(ctx, d.pl, query{key: d.key, own: true, under: &Under{Ranges: []Range{r}}})
			if err != nil {
				return false, beforeWrite(err)
			}
			page := found.replies[0].Under.Pages[0]
			if slices.ContainsFunc(page.Records, func(r kv.Record) bool { return r.HomeNumber() > number }) {
				return true, nil
			}
			if !page.More {
				break
			}
			r.From = page.Names[len(page.Names)-1] + "\x00"
		}
	}
	return false, nil
}

// brought returns the records that were due, in the place of base.
func (in *intent) brought(base []kv.Record) ([]edited, error) {
	next := make([]edited, len(base))
	places := make(map[kv.Key]int, len(in.due))
	for at, d := range slices.Backward(in.due) {
		places[d.Of(in.Key)] = at
	}
	for i, key := range in.records() {
		next[i].record = base[i]
		at, due := places[key]
		if !due {
			continue
		}
		r, err := kv.DecodeRecord(in.due[at].Record)
		if err != nil {
			return nil, err
		}
		if r.Mine = base[i].Mine; at < len(in.mine) {
			r.Mine = in.mine[at]
		}
		next[i] = edited{record: r, repeated: true}
	}
	for i := range next {
		if i == 0 || next[i].repeated {
			next[i] = edited{record: next[i].record.Brought(in.home.number, base[i]), repeated: true}
		}
	}
	return next, nil
}
