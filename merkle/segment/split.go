package segment

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"

	"github.com/starling-kv/starling/kv"
)

// Work is counted in units of one small record or one cached segment.
const (
	unitBytes = 512 // a larger record costs one more unit for this many bytes
	seekUnits = 32  // the cost of starting a scan
	// yieldUnits is the work after which a scan yields the processor, and a reader of the cache lets commits take the mutex.
	yieldUnits = 256
)

var errMismatch = fmt.Errorf("%w: the records of a leaf do not match its Merkle hash", kv.ErrDamaged)

// Split returns one piece for each of the first segments of a non-empty span, and subtracts its work from *work. It stops when
// that is used up, but returns at least one piece. The caller continues where the last piece ends.
//
// The sums cover the records whose replication factor is at least minN, and include all commits that ended before the call. If
// the error matches [kv.ErrDamaged], the pieces are valid, and cover the readable records.
func (x *Index) Split(id LeafID, span Span, minN uint8, work *int) (pieces []Piece, damage error) {
	l := x.openLeaf(id)
	l.turn <- struct{}{}
	defer func() { <-l.turn }()
	buffer, _ := recordBuffers.Get().(*[]record)
	defer recordBuffers.Put(buffer)
	for {
		before := len(pieces)
		var unread Span
		if pieces, unread = x.appendCached(pieces, l, span, minN); len(pieces) == before {
			found, err := x.scanSpan(id, unread, work, *buffer)
			damage = cmp.Or(damage, err, x.finishScan(l, found, err == nil))
			*buffer = slices.Delete(found.records, 0, len(found.records))
			if err != nil && !errors.Is(err, kv.ErrDamaged) {
				return nil, err
			}
			pieces = append(pieces, found.toPieces(minN)...)
		}
		*work -= len(pieces) - before
		if span.From = pieces[len(pieces)-1].To; span.From == span.To || *work <= 0 {
			return pieces, damage
		}
	}
}

// appendCached appends some cached segments from the start of a span. If there are none, it returns the range to scan instead,
// and the caller must call finishScan.
func (x *Index) appendCached(pieces []Piece, l *leaf, span Span, minN uint8) (_ []Piece, unread Span) {
	x.mu.Lock()
	defer x.mu.Unlock()
	first := l.findSegment([]byte(span.From))
	for i := first; i < first+yieldUnits; i++ {
		s, to := &l.segments[i], findEnd(l.segments, i, "")
		if !s.known || s.from != span.From || !span.CanEndAt(to) {
			l.scanning = i == first
			if span.CanEndAt(to) {
				span.To = to
			}
			return pieces, span
		}
		pieces = append(pieces, s.toPiece(to, minN))
		if span.From = to; to == span.To {
			break
		}
	}
	return pieces, Span{}
}

// scan is the result of reading a span from the source.
type scan struct {
	span     Span
	segments []segment
	records  []record
}

type record struct {
	position []byte
	state    State
}

// recordBuffers holds empty slices for scans, which would otherwise spend a quarter of their time on growing one.
var recordBuffers = sync.Pool{New: func() any { return new([]record) }}

// scanSpan reads the records of a span, up to the end of the segment in which the work is used up.
func (x *Index) scanSpan(id LeafID, span Span, work *int, buffer []record) (scan, error) {
	found, length := scan{span: span, segments: []segment{{from: span.From, known: true}}, records: buffer}, 0
	err := x.source.ScanStates(id, span, func(position []byte, s State, size int) bool {
		if (x.limits.isBoundary(position) && string(position) != span.From) || length == x.limits.maxRecords()/2 {
			if *work <= 0 {
				found.span.To = string(position)
				return false
			}
			found.segments, length = append(found.segments, segment{from: string(position), known: true}), 0
		}
		found.segments[len(found.segments)-1].replaceRecord(State{}, s)
		if found.records = append(found.records, record{position, s}); len(found.records)%yieldUnits == 0 {
			runtime.Gosched()
		}
		length++
		*work -= 1 + size/unitBytes
		return true
	})
	*work -= seekUnits
	return found, err
}

func (s scan) toPieces(minN uint8) []Piece {
	pieces := make([]Piece, len(s.segments))
	for i := range pieces {
		pieces[i] = s.segments[i].toPiece(findEnd(s.segments, i, s.span.To), minN)
	}
	return pieces
}

// findState returns the state in which the scan saw a record.
func (s scan) findState(position []byte) State {
	if i, ok := slices.BinarySearchFunc(s.records, position, func(r record, p []byte) int { return bytes.Compare(r.position, p) }); ok {
		return s.records[i].state
	}
	return State{}
}

// finishScan caches the segments of a complete scan, if they were unknown and there is room. It returns an error if that
// reveals that the leaf has lost records.
func (x *Index) finishScan(l *leaf, found scan, complete bool) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	missed := l.missed
	l.scanning, l.missed = false, nil
	i := l.findSegment([]byte(found.span.From)) // commits only join segments, so this one still contains the whole span
	if !complete || l.use == nil || l.segments[i].known {
		return nil
	}
	var parts []segment
	if l.segments[i].from != found.span.From {
		parts = append(parts, l.segments[i])
	}
	for _, s := range found.segments {
		s.sums = slices.Clone(s.sums) // the caller reads its own without the mutex
		parts = append(parts, s)
	}
	if findEnd(l.segments, i, "") != found.span.To {
		parts = append(parts, segment{from: found.span.To})
	}
	if !x.reserveBytes(l, countBytes(parts[1:]...)) {
		return nil
	}
	l.segments = slices.Replace(l.segments, i, i+1, parts...)
	x.correctScan(l, found, missed)
	if !x.matchesTree(l) {
		x.dropLeaf(l)
		return errMismatch
	}
	return nil
}

// correctScan makes the sums of a scan include exactly the commits that have ended. Without it, two things go wrong:
//
//   - A commit ends after the scan has passed its record. The sum lacks the write, and so equals that of a replica that missed it.
//   - The scan sees a commit that has not ended. EndCommit applies the write again, which cancels it, with the same result.
func (x *Index) correctScan(l *leaf, found scan, missed []Change) {
	corrected := make(map[string]bool)
	setState := func(c Change, want State) {
		if c.Leaf != l.id || !found.span.Contains(string(c.Position)) || corrected[string(c.Position)] {
			return
		}
		corrected[string(c.Position)] = true
		if seen := found.findState(c.Position); seen != want {
			x.applyChange(l, Change{Position: c.Position, Old: seen, New: want})
		}
	}
	for _, c := range x.pending {
		setState(c, c.Old)
	}
	for _, c := range slices.Backward(missed) {
		setState(c, c.New)
	}
}
