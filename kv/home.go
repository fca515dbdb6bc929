package kv

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/wire"
)

// Home is what a record says of the home that wrote it last, the one node that decided about
// the key at that time. It never changes once written: each write makes a new one.
type Home struct {
	// Number and Step are the record's version. Number is the home's epoch, and Step comes from one
	// counter per partition and epoch, so it does not restart when a record is garbage-collected.
	// If two copies differ, the one with the higher version wins as a whole.
	Number, Step uint64
	// Answers are those to requests that may come again, sorted by id.
	Answers []Answer
	// Dropped has, for each maker of ids, the latest id whose answer is no longer kept; sorted. A late attempt
	// at that request, or at an earlier one of the maker, would otherwise be done a second time.
	Dropped []WriteID
	// Due are the pending writes of a log record: see [Key.Log].
	Due []Due
}

// Due is a record that is to take the place of that of an item, or of a key's own.
type Due struct {
	Name   string // of another key of the group; empty: of the same
	Item   Item
	Record []byte // canonical encoding
	Value  []byte // the record's new value, if that is external
}

// Of returns the key of the record, which is due in that of another one.
func (d Due) Of(key Key) Key {
	if d.Name != "" {
		key.Name = d.Name
	}
	return d.Item.Of(key)
}

// Answer is what the request with an id was answered.
type Answer struct {
	ID   WriteID
	Data []byte
}

// MaxAnswers bounds what a record remembers; the oldest answers leave first.
const MaxAnswers = MaxIDs

// maxDropped bounds [Home.Dropped]; the oldest ids go below [Record.IDFloor].
const maxDropped = MaxAnswers / 4

// MaxAnswerBytes bounds what is kept of each: a longer one is kept as an empty one.
const MaxAnswerBytes = maxFieldBytes

// compare orders what homes have made of one record.
func (h *Home) compare(o *Home) int {
	switch {
	case h == nil && o == nil:
		return 0
	case h == nil:
		return -1
	case o == nil:
		return 1
	}
	return cmp.Or(cmp.Compare(h.Number, o.Number), cmp.Compare(h.Step, o.Step))
}

// HomeNumber returns the number of the home that wrote r last, 0 if none did.
func (r Record) HomeNumber() uint64 {
	if r.Home == nil {
		return 0
	}
	return r.Home.Number
}

// Answered returns what a request was answered that has changed r, or a record beside it.
func (r Record) Answered(id WriteID) (answer []byte, ok bool) {
	if r.Home == nil || id.IsZero() {
		return nil, false
	}
	i, ok := slices.BinarySearchFunc(r.Home.Answers, id, func(a Answer, id WriteID) int { return a.ID.Compare(id) })
	if !ok {
		return nil, false
	}
	return r.Home.Answers[i].Data, true
}

// DroppedAnswer reports whether r may have kept an answer to a request, and dropped it.
func (r Record) DroppedAnswer(id WriteID) bool {
	return r.Home != nil && slices.ContainsFunc(r.Home.Dropped, func(d WriteID) bool { return d.SameMaker(id) && id.Compare(d) <= 0 })
}

// By returns r as a home writes it under the version (number, step), without pending writes. It keeps the answers
// of was, the record that r replaces, except for those for which over holds.
func (r Record) By(number, step uint64, was Record, over func(Answer) bool, answers ...Answer) Record {
	next := Home{Number: number, Step: step}
	if h := was.Home; h != nil {
		next.Dropped = h.Dropped
		next.Answers = without(h.Answers, func(a Answer) bool {
			ended := over(a)
			if ended {
				next.drop(a.ID)
			}
			return ended
		})
	}
	if len(answers) > 0 {
		next.Answers = append(slices.Clip(next.Answers), answers...)
		for i := range next.Answers {
			if len(next.Answers[i].Data) > MaxAnswerBytes {
				next.Answers[i].Data = nil
			}
		}
		slices.SortFunc(next.Answers, func(a, b Answer) int { return a.ID.Compare(b.ID) })
		for ; len(next.Answers) > MaxAnswers; next.Answers = next.Answers[1:] {
			next.drop(next.Answers[0].ID)
		}
	}
	if extra := len(next.Dropped) - maxDropped; extra > 0 {
		r.IDs, r.IDFloor = mergeIDs(r, Record{IDFloor: next.Dropped[extra-1]})
		next.Dropped = next.Dropped[extra:]
	}
	r.Home = &next
	return r
}

// drop notes that the answer under an id is no longer kept. Other records may share the list, so it is copied.
func (h *Home) drop(id WriteID) {
	at := slices.IndexFunc(h.Dropped, id.SameMaker)
	switch {
	case at < 0:
		h.Dropped = append(slices.Clip(h.Dropped), id)
	case h.Dropped[at].Compare(id) < 0:
		h.Dropped = slices.Clone(h.Dropped)
		h.Dropped[at] = id
	default:
		return
	}
	slices.SortFunc(h.Dropped, WriteID.Compare)
}

// LastAnswered returns when the latest of the requests was issued that r remembers; zero if
// there is none.
func (r Record) LastAnswered() time.Time {
	var last time.Time
	if r.Home == nil {
		return last
	}
	if n := len(r.Home.Answers); n > 0 {
		last = r.Home.Answers[n-1].ID.Issued()
	}
	if n := len(r.Home.Dropped); n > 0 && r.Home.Dropped[n-1].Issued().After(last) {
		last = r.Home.Dropped[n-1].Issued()
	}
	return last
}

// outranks is the merge of r with what an earlier home, or none, has written. The clock tells
// that o was heard of: a client's context may name it.
func (r Record) outranks(o Record) Record {
	r.Clock, r.NMax = r.Clock.Merge(o.Clock), max(r.NMax, o.NMax)
	return r.note(nil)
}

// leastAnswer is the length of the shortest answer, in bytes.
const leastAnswer = len(WriteID{}) + 1

// Bounds of what is due, far above what is ever written.
const (
	leastDue    = 5
	maxDue      = 1 << 19
	maxDueBytes = 1 << 20
)

func appendHome(dst []byte, h *Home) []byte {
	dst = binary.AppendUvarint(binary.BigEndian.AppendUint64(dst, h.Number), h.Step)
	dst = binary.AppendUvarint(dst, uint64(len(h.Answers)))
	for _, a := range h.Answers {
		dst = wire.AppendBytes(append(dst, a.ID[:]...), a.Data)
	}
	dst = binary.AppendUvarint(dst, uint64(len(h.Dropped)))
	for _, id := range h.Dropped {
		dst = append(dst, id[:]...)
	}
	dst = binary.AppendUvarint(dst, uint64(len(h.Due)))
	for _, d := range h.Due {
		dst = wire.AppendString(wire.AppendString(append(dst, byte(d.Item.Kind)), d.Item.Name), d.Name)
		dst = wire.AppendBytes(wire.AppendBytes(dst, d.Record), d.Value)
	}
	return dst
}

func (h *Home) sizeHint() int {
	if h == nil {
		return 0
	}
	n := 13 + len(h.Dropped)*len(WriteID{})
	for _, a := range h.Answers {
		n += leastAnswer + 1 + len(a.Data)
	}
	for _, d := range h.Due {
		n += 13 + len(d.Item.Name) + len(d.Name) + len(d.Record) + len(d.Value)
	}
	return n
}

func readHome(rd *wire.Reader) *Home {
	h := &Home{Number: rd.Uint64(), Step: rd.Uvarint()}
	if h.Number == 0 || h.Step == 0 {
		rd.Fail(wire.ErrBadValue)
	}
	for i := range rd.Count(leastAnswer, MaxAnswers) {
		a := Answer{ID: readWriteID(rd), Data: rd.Bytes(MaxAnswerBytes)}
		if i > 0 && h.Answers[i-1].ID.Compare(a.ID) >= 0 {
			rd.Fail(wire.ErrBadValue)
		}
		h.Answers = append(h.Answers, a)
	}
	for i := range rd.Count(len(WriteID{}), maxDropped) {
		h.Dropped = append(h.Dropped, readWriteID(rd))
		if i > 0 && h.Dropped[i-1].Compare(h.Dropped[i]) >= 0 {
			rd.Fail(wire.ErrBadValue)
		}
	}
	for range rd.Count(leastDue, maxDue) {
		h.Due = append(h.Due, Due{
			Item: Item{Kind: ItemKind(rd.Byte()), Name: rd.String(maxReceiptBytes)},
			Name: rd.String(MaxKeyBytes), Record: rd.Bytes(maxDueBytes), Value: rd.Bytes(maxDueBytes),
		})
	}
	return h
}
