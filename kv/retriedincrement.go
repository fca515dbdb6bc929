package kv

import (
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// A counter and its receipts are separate records, which reads and repairs merge separately. A merged counter can therefore
// include an attempt at an increment that [Record.Honour] has yet to cancel. So each sum lists the write IDs of its increments that
// may need this. A retry leaves a marker in the counter's version vector, which survives a delete. A reader fetches the receipts of
// the listed IDs that such a marker covers. Only the sum's actor changes the list, as part of an increment.

// listField is the name of the metadata field in which a sum stores its list, as concatenated write IDs in the order of the increments.
const listField = "unsettled"

// findList returns the metadata field with the list of the sum s, or nil.
func findList(s *Sibling) []Meta {
	if last := len(s.Meta) - 1; last >= 0 && s.Kind == KindTotal && s.Meta[last].Name == listField {
		return s.Meta[last:]
	}
	return nil
}

// readList calls visit for each write ID that the sum s lists.
func readList(s *Sibling, visit func(WriteID)) {
	for _, field := range findList(s) {
		for rest := field.Value; len(rest) >= len(WriteID{}); rest = rest[len(WriteID{}):] {
			var id WriteID
			copy(id[:], rest)
			visit(id)
		}
	}
}

// FindLastRetry returns the latest time in the ID of an increment whose retry may have written r, or the zero time. It takes a
// pointer because every read calls it.
func FindLastRetry(r *Record) (last time.Time) {
	for _, d := range r.Clock {
		if d.Actor == clientRetries || d.Actor == nodeRetries || d.Actor == earlyRetries {
			if at := r.Clock.MarkerTime(d.Actor); at.After(last) {
				last = at
			}
		}
	}
	return last
}

// ListedIncrement is an attempt at an increment, which the sum of an actor includes.
type ListedIncrement struct {
	ID    WriteID
	Actor vclock.Actor
}

// ListRetriedIncrements returns the increments that r may count wrongly, unless their receipts are applied to it.
// lastRetry is the result of [FindLastRetry] for the merge of r with the other replicas' records.
func ListRetriedIncrements(r *Record, lastRetry time.Time) (listed []ListedIncrement) {
	if lastRetry.IsZero() || r.Home != nil { // see [Record.Honour]
		return nil
	}
	for i := range r.Live {
		readList(&r.Live[i].Value, func(id WriteID) {
			if !id.Issued().After(lastRetry) {
				listed = append(listed, ListedIncrement{ID: id, Actor: r.Live[i].Dot.Actor})
			}
		})
	}
	return listed
}

// Listing says whether an increment stays in the list of its sum.
type Listing uint8

// The values of [Listing].
const (
	ListingEnded    Listing = iota // no reader needs the receipt
	ListingOptional                // a new entry replaces this one if the list is full
	ListingRequired
)

// ListIncrement adds id to the list of the sum that an increment has just written, and drops the entries that have ended according to
// classify. before is the version vector from before that increment. It reports whether id is listed, which it is unless r has no new
// sum, or the list has at least limit entries and all are required.
//
// The newest optional entry is dropped first, because the oldest are from the time when a replica became unreachable. The sum is changed
// in place, so r must not be shared yet.
func ListIncrement(r *Record, before vclock.Clock, id WriteID, limit int, classify func(WriteID) Listing) bool {
	at := slices.IndexFunc(r.Live, func(v Version) bool { return v.Value.Kind == KindTotal && !before.Covers(v.Dot) })
	if at < 0 {
		return false
	}
	s := &r.Live[at].Value
	ids, optional := make([]WriteID, 0, 64), -1
	readList(s, func(listed WriteID) {
		switch classify(listed) {
		case ListingEnded:
			return
		case ListingOptional:
			optional = len(ids)
		case ListingRequired:
		}
		ids = append(ids, listed)
	})
	switch {
	case len(ids) < limit:
		ids = append(ids, id)
	case optional >= 0:
		ids = append(slices.Delete(ids, optional, optional+1), id)
	}
	var list strings.Builder
	list.Grow(len(ids) * len(id))
	for i := range ids {
		list.Write(ids[i][:])
	}
	s.Meta = append(s.Meta[:len(s.Meta)-len(findList(s))], Meta{Name: listField, Value: list.String()})
	return ids[len(ids)-1] == id
}
