package chunklist

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/dev/trials"
)

// fakeStore holds the records of one list in place of a cluster.
type fakeStore struct {
	records           map[uint64][]byte // by chunk number; 0 is the list's head record
	reads             int               // number of chunks read
	multiRecordWrites int               // number of changes that wrote a chunk, not just the list's head record
}

func newFakeStore() *fakeStore { return &fakeStore{records: map[uint64][]byte{}} }

func (s *fakeStore) openList(t interface{ Fatal(args ...any) }) *List {
	c, err := Open(s.records[0], func(numbers []uint64) (all [][]byte, err error) {
		s.reads += len(numbers)
		for _, n := range numbers {
			all = append(all, s.records[n])
		}
		return all, nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func (s *fakeStore) saveList(c *List) {
	changes := c.Changes()
	if len(changes) > 1 {
		s.multiRecordWrites++
	}
	for _, r := range changes {
		if r.Data == nil {
			delete(s.records, r.Number)
		} else {
			s.records[r.Number] = r.Data
		}
	}
}

// After any sequence of operations, a list has the same elements as a plain slice, and its head record stays
// within 4 KiB.
func TestListMatchesSlice(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s, want := newFakeStore(), [][]byte(nil)
		element := rapid.Custom(func(t *rapid.T) []byte {
			size := rapid.SampledFrom([]int{0, 1, 2, 40, 300, 3000, 5000}).Draw(t, "size")
			return bytes.Repeat([]byte{byte(rapid.IntRange('a', 'c').Draw(t, "letter"))}, size)
		})
		end := rapid.Custom(func(t *rapid.T) End { return End(rapid.Bool().Draw(t, "back")) })
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			c := s.openList(t)
			if rapid.IntRange(0, 3).Draw(t, "way") > 0 {
				want = changeAtEnd(t, c, want, element, end)
			} else {
				want = changeInMiddle(t, c, want, element, end)
			}
			s.saveList(c)
			checkContents(t, s, want)
		}
		c := s.openList(t)
		if err := c.Clear(); err != nil {
			t.Fatal(err)
		}
		if s.saveList(c); len(s.records) > 0 {
			t.Fatalf("an empty list leaves %d records", len(s.records))
		}
	})
}

func changeAtEnd(t *rapid.T, c *List, want [][]byte, element *rapid.Generator[[]byte], ends *rapid.Generator[End]) [][]byte {
	end := ends.Draw(t, "end")
	if rapid.Bool().Draw(t, "push") {
		some := rapid.SliceOfN(element, 0, 150).Draw(t, "some")
		if err := c.Push(end, some...); err != nil {
			t.Fatal(err)
		}
		if end == Back {
			return append(want, some...)
		}
		some = slices.Clone(some)
		slices.Reverse(some)
		return append(some, want...)
	}
	n := rapid.IntRange(0, 100).Draw(t, "n")
	gone, err := c.Pop(end, n)
	if err != nil {
		t.Fatal(err)
	}
	n = min(n, len(want))
	out, rest := want[:n], want[n:]
	if end == Back {
		out, rest = slices.Clone(want[len(want)-n:]), want[:len(want)-n]
		slices.Reverse(out)
	}
	if !slices.EqualFunc(gone, out, bytes.Equal) {
		t.Fatalf("Pop returned %d elements, want %d", len(gone), len(out))
	}
	return rest
}

func changeInMiddle(t *rapid.T, c *List, want [][]byte, element *rapid.Generator[[]byte], ends *rapid.Generator[End]) [][]byte {
	if len(want) == 0 {
		return want
	}
	i, e := rapid.IntRange(0, len(want)-1).Draw(t, "i"), element.Draw(t, "element")
	want = slices.Clone(want)
	var err error
	switch rapid.IntRange(0, 2).Draw(t, "change") {
	case 0:
		want[i], err = e, c.Set(i, e)
	case 1:
		want, err = slices.Insert(want, i, e), c.Insert(i, e)
	case 2:
		from, n := ends.Draw(t, "from"), rapid.IntRange(0, 60).Draw(t, "n")
		e, before := c.mustGet(t, i), len(want)
		want = removeEqual(want, from, want[i], n)
		var removed int
		if removed, err = c.Remove(from, e, n); removed != before-len(want) {
			t.Fatalf("%d were removed, want %d", removed, before-len(want))
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return want
}

func (c *List) mustGet(t *rapid.T, i int) []byte {
	got, err := c.Range(i, i+1)
	if err != nil || len(got) != 1 {
		t.Fatalf("element %d: %d elements, %v", i, len(got), err)
	}
	return got[0]
}

func checkContents(t *rapid.T, s *fakeStore, want [][]byte) {
	c := s.openList(t)
	if c.Len() != len(want) {
		t.Fatalf("%d elements, want %d", c.Len(), len(want))
	}
	got, err := c.Range(0, len(want))
	if err != nil || !slices.EqualFunc(got, want, bytes.Equal) {
		t.Fatalf("%d elements, %v; want %d", len(got), err, len(want))
	}
	if len(s.records[0]) > 4096 {
		t.Fatalf("the head has %d bytes, want at most 4096", len(s.records[0]))
	}
	if len(want) == 0 {
		return
	}
	i := rapid.IntRange(0, len(want)-1).Draw(t, "i")
	var back [][]byte
	if err := c.Each(i, Front, func(_ int, e []byte) bool { back = append(back, e); return true }); err != nil {
		t.Fatal(err)
	}
	slices.Reverse(back)
	if !slices.EqualFunc(back, want[:i+1], bytes.Equal) {
		t.Fatalf("%d elements backwards, want %d", len(back), i+1)
	}
}

// A queue through which many elements pass leaves no records behind, and its operations do not become more
// expensive.
func TestQueueStaysSmall(t *testing.T) {
	for _, stuck := range []int{0, 1} { // with 1, the queue's first element is never consumed, like a stuck job
		s := newFakeStore()
		do := func(do func(*List) error) {
			c := s.openList(t)
			if err := do(c); err != nil {
				t.Fatal(err)
			}
			s.saveList(c)
		}
		for i := range stuck {
			do(func(c *List) error { return c.Push(Front, fmt.Append(nil, "stuck", i)) })
		}
		const waiting = 200
		all := int(trials.Of(100_000))
		for i := range all {
			do(func(c *List) error { return c.Push(Back, fmt.Append(nil, i)) })
			if i < waiting {
				continue
			}
			do(func(c *List) error {
				if stuck == 0 {
					_, err := c.Pop(Front, 1)
					return err
				}
				_, err := c.Remove(Front, fmt.Append(nil, i-waiting), 1)
				return err
			})
		}
		if c := s.openList(t); c.Len() != waiting+stuck || len(s.records) > 10 || len(s.records[0]) > 4096 {
			t.Errorf("%d elements in %d records, the head has %d bytes", c.Len(), len(s.records), len(s.records[0]))
		}
		if most := all / 16; stuck == 0 && s.multiRecordWrites > most {
			t.Errorf("%d changes wrote several records, want at most %d", s.multiRecordWrites, most)
		}
		if s.reads > 8*all {
			t.Errorf("too many chunks were read: %d", s.reads)
		}
	}
}

// Trimmed elements disappear for readers immediately, even if their records are deleted only by later writes.
func TestLargeTrimRemovesRecordsGradually(t *testing.T) {
	s := newFakeStore()
	c := s.openList(t)
	const many = 3 * MaxRemovedChunks * chunkElements
	for i := range many {
		if err := c.Push(Back, fmt.Append(nil, i)); err != nil {
			t.Fatal(err)
		}
	}
	s.saveList(c)
	c = s.openList(t)
	if _, err := c.Pop(Back, many-20); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Pop(Front, 10); err != nil {
		t.Fatal(err)
	}
	s.saveList(c)
	for range 3 {
		c = s.openList(t)
		if err := c.Push(Back, bytes.Repeat([]byte("x"), chunkBytes)); err != nil {
			t.Fatal(err)
		}
		s.saveList(c)
	}
	c = s.openList(t)
	got, err := c.Range(0, c.Len())
	if err != nil || len(got) != 13 || string(got[0]) != "10" || string(got[9]) != "19" || len(got[12]) != chunkBytes {
		t.Errorf("%d elements, %v", len(got), err)
	}
	if len(s.records) > 5 {
		t.Errorf("%d records are left, want at most 5", len(s.records))
	}
}
