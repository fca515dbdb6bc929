package kv

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/vclock"
)

// pinWorld is a state of the search for the rule that settles pins. Replica 2 stores the first attempt at a write, and a message
// with it may then arrive anywhere at any time. The clocks stand still, so only the order of the pins' numbers protects them.
type pinWorld struct {
	replicas [3]Record
	replies  [3]*Record // to the read that settles pins
	retries  int
	isSent   bool // the first attempt is stored
}

var pinTime = time.UnixMilli(1_800_000_000_000)

func pinnedID(n int) WriteID { return NewWriteID(pinTime, func() uint64 { return uint64(n+1) << 8 }) }

// overwrite replaces all values of r, and forgets the IDs of the earlier writes, as a busy key does.
func overwrite(r Record, id WriteID, actor vclock.Actor) Record {
	s := ValueOf([]byte("v"))
	s.WriteID, s.Stamp, r.Mine = id, r.LatestStamp()+1, Mine{}
	r, _ = r.Put(s, r.Clock.WithoutRetired(nil), 1, func() vclock.Actor { return actor }, time.Time{})
	r.IDs, r.Mine = nil, Mine{}
	return r
}

func (w pinWorld) encode() string {
	b := fmt.Append(nil, w.retries, w.isSent)
	for i, r := range w.replicas {
		if b = AppendRecord(b, r); w.replies[i] != nil {
			b = AppendRecord(append(b, 1), *w.replies[i])
		}
		b = append(b, 0)
	}
	return string(b)
}

// listNext returns the states after one more event. Replica 0 retries an unrelated write and settles pins. Replica 1 stores the
// retry of the stranded write, and at once replaces it.
func (w pinWorld) listNext(stranded Record) (all []pinWorld) {
	change := func(i int, r Record) pinWorld {
		next := w
		next.replicas[i] = r
		return next
	}
	for i, r := range w.replicas {
		if w.isSent || (i == 2 && !r.mayHaveHadPin(pinnedID(1))) {
			all = append(all, change(i, r.Merge(stranded)))
			all[len(all)-1].isSent = true
		}
		for _, o := range w.replicas {
			all = append(all, change(i, r.TrimmedFor(o).Merge(o)))
		}
		if w.replies[i] == nil && (i == 0 || w.replies[i-1] != nil) {
			all = append(all, w)
			all[len(all)-1].replies[i] = new(r)
		}
		if i < 2 && w.retries&(1<<i) == 0 {
			r = overwrite(r, pinnedID(i), vclock.Actor(10+i)).WithPin(pinnedID(i), pinTime)
			next := change(i, overwrite(r, WriteID{}, vclock.Actor(20+i)))
			next.retries |= 1 << i
			all = append(all, next)
		}
	}
	if w.replies[2] != nil && w.retries&4 == 0 {
		r := w.replicas[0].SettlePins([]Record{*w.replies[0], *w.replies[1], *w.replies[2]})
		next := change(0, r.withoutSettledPins())
		next.retries |= 4
		all = append(all, next)
	}
	return all
}

// TestSettledPinsAreNotNeeded checks every order of the events. A replica that has received the write which replaced the retry must
// never show the stranded attempt.
func TestSettledPinsAreNotNeeded(t *testing.T) {
	stranded := overwrite(Record{}, pinnedID(1), 2)
	queue := []pinWorld{{}}
	seen, hasSettled := map[string]bool{}, false
	for ; len(queue) > 0; queue = queue[1:] {
		for _, w := range queue[0].listNext(stranded) {
			if key := w.encode(); !seen[key] {
				seen[key], queue = true, append(queue, w)
			}
		}
		for i, r := range queue[0].replicas {
			if r.Clock.Counter(21) != 0 && r.Holds(stranded.Live[0].Dot) {
				t.Fatalf("the stranded attempt returns to replica %d in %+v", i, queue[0].replicas)
			}
			hasSettled = hasSettled || (r.Clock.Counter(21) != 0 && !r.HasPin(pinnedID(1)))
		}
	}
	if t.Logf("%d states", len(seen)); !hasSettled {
		t.Error("the pin is never dropped")
	}
}

func TestPinsRefuseOnlyTheirOwnFirstAttempts(t *testing.T) {
	pinned, other := pinnedID(0), pinnedID(1)
	later := NewWriteID(pinTime.Add(time.Second), func() uint64 { return 1 })
	newest := NewWriteID(pinTime.Add(time.Minute), func() uint64 { return 1 })
	r := overwrite(Record{}, pinned, 1).WithPin(pinned, pinTime)
	r.IDs, r.IDFloor = []IssuedID{{ID: NameExpiry(newest), Dots: []vclock.Dot{r.Live[0].Dot}}}, later
	for _, c := range []struct {
		name   string
		record Record
		want   []bool
	}{
		{"a pin", r, []bool{true, false, false}},
		{"a dropped pin", r.SettlePins([]Record{r}).withoutSettledPins(), []bool{true, true, false}},
		{"a fold", r.Reaped(Reaping{Fold: true}), []bool{true, true, false}},
	} {
		got := make([]bool, 0, len(c.want))
		for _, id := range []WriteID{pinned, other, later} {
			got = append(got, c.record.MayHaveForgottenRetry(id, pinTime))
		}
		if !slices.Equal(got, c.want) || c.record.HasPin(pinned) != (c.name == "a pin") {
			t.Errorf("%s refuses %v, want %v: %v", c.name, got, c.want, c.record.Clock)
		}
	}
}

func BenchmarkMergeWithPins(b *testing.B) {
	for _, pins := range []int{0, 16, MaxPins} {
		b.Run(strconv.Itoa(pins), func(b *testing.B) {
			var old Record
			for i := range pins {
				old = old.WithPin(pinnedID(i), pinTime)
			}
			old = overwrite(old, pinnedID(-1), 1)
			next := overwrite(old, pinnedID(-2), 1)
			for b.Loop() {
				old.TrimmedFor(next).Merge(next)
			}
		})
	}
}
