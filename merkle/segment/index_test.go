package segment

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
)

// fakeStore is a [Source] with two leaves, whose commits a test advances one stage at a time.
type fakeStore struct {
	index   *Index
	random  *rand.Rand
	records [2]map[string]State
	trees   [2]merkle.Leaf
	commit  []Change
	stage   int
	busy    bool // commits advance during scans
	scanned int
}

const positions = 200

func positionAt(i int) string { return fmt.Sprintf("%05d", i) }

func newFakeStore(seed uint64, limits Limits) *fakeStore {
	s := &fakeStore{random: rand.New(rand.NewPCG(seed, 0)), records: [2]map[string]State{{}, {}}}
	s.index = NewIndex(s, limits)
	return s
}

func (s *fakeStore) SumLeaf(id LeafID) merkle.Leaf { return s.trees[id.Leaf] }

func (s *fakeStore) ScanStates(id LeafID, span Span, fn func([]byte, State, int) bool) error {
	s.advanceIfBusy()
	defer s.advanceIfBusy()
	for _, p := range slices.Sorted(maps.Keys(s.records[id.Leaf])) {
		if span.Contains(p) {
			if s.scanned++; !fn([]byte(p), s.records[id.Leaf][p], 1) {
				break
			}
		}
	}
	return nil
}

func (s *fakeStore) advanceIfBusy() {
	for s.busy && s.random.IntN(4) > 0 {
		s.advanceCommit()
	}
}

func (s *fakeStore) advanceCommit() {
	switch s.stage = (s.stage + 1) % 4; s.stage {
	case 1:
		s.commit = nil
		id := LeafID{Leaf: uint8(s.random.IntN(2))}
		staged := maps.Clone(s.records[id.Leaf])
		for range 12 {
			p, next := positionAt(s.random.IntN(positions)), State{}
			if n := uint8(s.random.IntN(3)); n > 0 {
				next = State{s.random.Uint64(), n}
			}
			s.commit, staged[p] = append(s.commit, Change{id, []byte(p), staged[p], next}), next
		}
		s.index.BeginCommit(s.commit)
	case 2:
		for _, c := range s.commit {
			if s.records[c.Leaf.Leaf][string(c.Position)] = c.New; c.New.isAbsent() {
				delete(s.records[c.Leaf.Leaf], string(c.Position))
			}
		}
	case 3:
		s.trees = [2]merkle.Leaf{s.sumSpan(0, Span{}, 0), s.sumSpan(1, Span{}, 0)}
	default:
		s.index.EndCommit()
	}
}

func (s *fakeStore) addRecord(position string) {
	state := State{s.random.Uint64(), 1}
	s.index.BeginCommit([]Change{{Position: []byte(position), New: state}})
	s.records[0][position], s.trees[0] = state, addSums(s.trees[0], merkle.Leaf{Sum: state.Digest, Count: 1})
	s.index.EndCommit()
}

func (s *fakeStore) sumSpan(leaf uint8, span Span, minN uint8) (sum merkle.Leaf) {
	for p, state := range s.records[leaf] {
		if span.Contains(p) && state.NMax >= minN {
			sum = addSums(sum, merkle.Leaf{Sum: state.Digest, Count: 1})
		}
	}
	return sum
}

// checkSpan splits a whole span, and checks each call's work and the index's memory. In an idle store it checks the sums too.
func (s *fakeStore) checkSpan(t *testing.T, leaf uint8, span Span, minN uint8) {
	t.Helper()
	limits := s.index.Limits()
	for done := false; !done; done = span.From == span.To {
		work, before, bytes := limits.Work, s.scanned, 0
		pieces, err := s.index.Split(LeafID{Leaf: leaf}, span, minN, &work)
		for _, l := range s.index.leaves {
			bytes += countBytes(l.segments...)
		}
		if err != nil || s.scanned-before > limits.Work+limits.maxRecords() || bytes != s.index.bytes || bytes > limits.Bytes {
			t.Fatalf("read %d records, and counted %d of %d bytes: %v", s.scanned-before, s.index.bytes, bytes, err)
		}
		for _, p := range pieces {
			want := s.sumSpan(leaf, Span{span.From, p.To}, minN)
			if !span.CanEndAt(p.To) || p.Records > limits.maxRecords() || (!s.busy && p.Sum != want) {
				t.Fatalf("%+v begins with %+v, want the sum %v", span, p, want)
			}
			span.From = p.To
		}
	}
}

func TestSumsMatchRecordsDespiteConcurrentCommits(t *testing.T) {
	for seed := range uint64(24) {
		s := newFakeStore(seed, Limits{LargeLeaf: 10, Records: 8, Work: 50, Bytes: []int{1, 1000, 2500, 1 << 20}[seed%4]})
		for range 20 {
			leaf, from := uint8(s.random.IntN(2)), s.random.IntN(positions)
			s.busy = true
			s.checkSpan(t, leaf, Span{positionAt(from), positionAt(from + 1 + s.random.IntN(positions))}, 0)
			for s.busy = false; s.stage != 0; {
				s.advanceCommit()
			}
			if s.checkSpan(t, leaf, Span{}, uint8(s.random.IntN(3))); s.random.IntN(4) == 0 {
				s.index.Reset()
			}
		}
	}
}

func TestKeysWithoutBoundariesStayInSmallSegments(t *testing.T) {
	s := newFakeStore(1, Limits{LargeLeaf: 1, Records: 4, Work: 50})
	for i := range 1001 {
		if !s.index.limits.isBoundary([]byte(positionAt(i))) {
			s.addRecord(positionAt(i))
		}
		if i%250 == 0 {
			s.checkSpan(t, 0, Span{}, 0)
		}
	}
	before := s.scanned
	if s.checkSpan(t, 0, Span{}, 0); s.scanned != before {
		t.Errorf("read %d records of an unchanged leaf", s.scanned-before)
	}
}

func TestScanNoticesLostRecord(t *testing.T) {
	s := newFakeStore(1, Limits{LargeLeaf: 1, Records: 4})
	for i := range positions {
		s.addRecord(positionAt(i))
	}
	delete(s.records[0], positionAt(7))
	for range 2 {
		work := 1000
		if pieces, err := s.index.Split(LeafID{}, Span{}, 0, &work); !errors.Is(err, kv.ErrDamaged) || Join(pieces).Records != positions-1 {
			t.Errorf("got %+v, %v", Join(pieces), err)
		}
	}
}
