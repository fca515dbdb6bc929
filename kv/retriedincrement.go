package kv

import (
	"slices"

	"github.com/starling-kv/starling/vclock"
)

// A counter and its receipts are separate records, which reads and repairs merge separately. A merged counter can therefore
// include two attempts at one increment before any replica has applied [Record.Honour]. One of the two is always a retry, so each
// sum lists the write IDs of the retries that it includes. A reader then knows which receipts to fetch. Only the sum's actor
// changes the list, as part of an increment.

// retriesField is the name of the metadata field in which a sum stores its retries, as concatenated write IDs in ascending order.
const retriesField = "retries"

// MaxListedRetries is the most retries that one sum lists.
const MaxListedRetries = 256

// findRetries returns the metadata field with the retries of the sum s, or nil.
func findRetries(s *Sibling) []Meta {
	if last := len(s.Meta) - 1; last >= 0 && s.Kind == KindTotal && s.Meta[last].Name == retriesField {
		return s.Meta[last:]
	}
	return nil
}

func appendRetries(ids []WriteID, s *Sibling) []WriteID {
	for _, field := range findRetries(s) {
		for rest := field.Value; len(rest) >= len(WriteID{}); rest = rest[len(WriteID{}):] {
			var id WriteID
			copy(id[:], rest)
			ids = append(ids, id)
		}
	}
	return ids
}

// ListRetriedIncrements returns the write IDs of the increments that r may count twice, unless their receipts are applied to it.
// It takes a pointer because every read calls it.
func ListRetriedIncrements(r *Record) (ids []WriteID) {
	if r.Home != nil { // see [Record.Honour]
		return nil
	}
	for i := range r.Live {
		if s := &r.Live[i].Value; len(s.Meta) > 0 {
			ids = appendRetries(ids, s)
		}
	}
	return ids
}

// EditRetriedIncrements passes edit the retries of the sum that an increment has just written, and stores the result in their
// place. before is the version vector from before that increment.
func (r Record) EditRetriedIncrements(before vclock.Clock, edit func([]WriteID) []WriteID) Record {
	at := slices.IndexFunc(r.Live, func(v Version) bool { return v.Value.Kind == KindTotal && !before.Covers(v.Dot) })
	if at < 0 {
		return r
	}
	r.Live = slices.Clone(r.Live)
	s := &r.Live[at].Value
	ids := edit(appendRetries(nil, s))
	slices.SortFunc(ids, WriteID.Compare)
	value := make([]byte, 0, len(ids)*len(WriteID{}))
	for _, id := range ids {
		value = append(value, id[:]...)
	}
	s.Meta = append([]Meta(nil), s.Meta[:len(s.Meta)-len(findRetries(s))]...)
	if len(ids) > 0 {
		s.Meta = append(s.Meta, Meta{Name: retriesField, Value: string(value)})
	}
	return r
}
