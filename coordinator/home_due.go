package coordinator

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// A home writes a change of several records into the key's own record first. The records follow
// once a quorum has that: whoever is the home then brings them. Written at once, a part of a change
// that was never answered could come back later with a disk that alone had it.

// maxDue bounds what the key's own record holds for others, in bytes. A larger change is written at once: the size
// of a record must stay bounded.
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
		d := kv.DueAt(key, in.Key, next[i].record)
		for _, v := range next[i].record.Live {
			if v.Value.External && !base[i].Holds(v.Dot) {
				d.Value, _ = in.value(v) // a new value is that of an operation
			}
		}
		due, size = append(due, d), size+len(d.Record)+len(d.Value)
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

// owes reports whether the key's own record tells of others that an earlier home has not brought.
func (d *decision) owes(own kv.Record) bool {
	return own.Home != nil && len(own.Home.Due) > 0 && own.Home.Number != d.number
}

// takeOwn stores the key's own record again, and brings what an earlier home has left due in it. That home may have stored
// the due records on its own disk: if they were dropped here, they would come back one by one.
func (d *decision) takeOwn(ctx context.Context, own kv.Record) error {
	in := d.resending(nil)
	if d.owes(own) {
		late, err := d.isLate(ctx, own.Home)
		if err != nil {
			return err
		}
		if !late {
			in.owed = own.Home.Due
		}
	}
	if err := d.restore(ctx, in); err != nil || in.owed == nil {
		return err
	}
	for _, due := range in.owed { // a record that names this home passes for a key that it has learnt
		other := *d
		if other.key = due.Of(d.key).Own(); other.key == d.key || d.homes.learnt(d.pl.partition, other.key, d.number) {
			continue
		}
		if _, err := other.learnKey(ctx); err != nil {
			return err
		}
	}
	return d.follow(ctx, in.owed, nil)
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

// isLate reports whether a later home than the one that left records due has changed items of the key. The later
// home had not heard of the due records, so no quorum had them and no client was answered: they come too late.
func (d *decision) isLate(ctx context.Context, by *kv.Home) (late bool, err error) {
	var ofList []Item // each change of a list writes its head, so a long list need not be read
	for _, due := range by.Due {
		if due.Name == "" && due.Item.Kind == kv.ItemList {
			ofList = append(ofList, due.Item)
		}
	}
	kinds := itemKinds
	if len(ofList) > 0 {
		found, err := d.ask(ctx, &Under{Items: ofList})
		for i := range ofList {
			late = late || found.of(i+1).merged.HomeNumber() > by.Number
		}
		if err != nil || late {
			return late, err
		}
		kinds = slices.DeleteFunc(slices.Clone(kinds), func(k kv.ItemKind) bool { return k == kv.ItemList })
	}
	for _, kind := range kinds {
		err := d.eachPage(ctx, kind, func(found *findings, names []string) error {
			late = late || slices.ContainsFunc(names, func(name string) bool { return found.listed(name).merged.HomeNumber() > by.Number })
			return nil
		})
		if err != nil || late {
			return late, err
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
