package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var key = kv.Key{Bucket: "b", Name: "k"}

var baseTime = time.UnixMilli(1_700_000_000_000)

// testReplica applies writes to one record in memory, as a coordinating replica does.
type testReplica struct {
	reap   uint64
	record kv.Record
	minted vclock.Actor
	issued uint64
}

func (d *testReplica) mint() vclock.Actor {
	d.minted++
	return d.minted
}

func (d *testReplica) newID(at time.Time) kv.WriteID {
	d.issued++
	return kv.NewWriteID(at, func() uint64 { return d.issued << 2 })
}

// assign applies a write at the given time, and keeps the new record if it succeeds.
func (d *testReplica) assign(in Request, at time.Time) (Assignment, error) {
	in.MaxN = max(in.MaxN, 3)
	in.Key = key
	state := message.SlotState{Records: []kv.Record{d.record}, Session: 1, Reap: d.reap, InSync: true}
	in.hasSearched = in.hasSearched || in.isLongDelayed(at) // as if the other replicas had nothing to add
	a, err := applyPut(&in, state, d.mint, at)
	if errors.Is(err, errExpired) { // continue as if a quorum had confirmed the expiry, and had no items
		in.PreRead, in.renewalQuorums = &read.Result{Tally: new(quorum.Tally)}, []quorum.Count{}
		a, err = applyPut(&in, state, d.mint, at)
	}
	if err == nil {
		d.record = a.record
	}
	return a, err
}

func (d *testReplica) mustAssign(t *testing.T, in Request) Assignment {
	t.Helper()
	a, err := d.assign(in, baseTime)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func (d *testReplica) values(at time.Time) []string {
	visible, _ := d.record.Visible(at)
	list := make([]string, 0, len(visible))
	for _, v := range visible {
		list = append(list, string(v.Value.Inline))
	}
	slices.Sort(list)
	return list
}

func putOf(s string) Request {
	return Request{Put: message.Put{Value: []byte(s)}, IsFirstAttempt: true}
}

func TestAssignSiblingLimit(t *testing.T) {
	var d testReplica
	for i := range message.SiblingsMax {
		d.mustAssign(t, putOf(strconv.Itoa(i)))
	}
	before := d.record
	_, err := d.assign(putOf("one more"), baseTime)
	var e *kv.Error
	if !errors.As(err, &e) || e.Code != kv.CodeTooManySiblings || e.Outcome != kv.NotApplied ||
		!strings.Contains(e.Message, "b/k has 100 siblings") {
		t.Errorf("sibling %d: got %v, want too_many_siblings", message.SiblingsMax+1, err)
	}
	// A write that replaces a sibling is accepted even if the record is above the sibling limit. A record can
	// get there because repairs ignore the limit.
	var other testReplica
	other.minted = 1000
	other.mustAssign(t, putOf("from elsewhere"))
	d.record = before.Merge(other.record)
	in := putOf("in place of one")
	in.Token.Seen = other.record.Clock
	d.mustAssign(t, in)
	in = putOf("in place of all")
	in.Token.Seen = d.record.Clock
	if d.mustAssign(t, in); len(d.record.Live) != 1 {
		t.Errorf("%d siblings are left, want 1", len(d.record.Live))
	}
}

func TestAssignObjectBytes(t *testing.T) {
	var d testReplica
	big := Request{Put: message.Put{Value: make([]byte, message.ObjectBytes/2)}, IsFirstAttempt: true}
	d.mustAssign(t, big)
	d.mustAssign(t, big)
	_, err := d.assign(putOf("x"), baseTime)
	var e *kv.Error
	if !errors.As(err, &e) || e.Code != kv.CodeTooLarge || e.Outcome != kv.NotApplied {
		t.Errorf("a write above the size limit: got %v, want too_large", err)
	}
	in := putOf("x")
	in.Token.Seen = d.record.Clock
	d.mustAssign(t, in)
}

func TestAssignSibling(t *testing.T) {
	var d testReplica
	in := Request{Put: message.Put{Value: []byte("v"), ContentType: "a/b", Meta: []kv.Meta{{Name: "m"}}, WriteID: d.newID(baseTime)}, MaxN: 5}
	a := d.mustAssign(t, in)
	got := a.record.Live[0].Value
	if got.Kind != kv.KindValue || got.N != 5 || a.record.NMax != 5 || got.Stamp.Time() != baseTime || got.External || got.Length != 1 ||
		got.Checksum != kv.Checksum(in.Value) || got.WriteID != in.WriteID || got.ContentType != "a/b" || len(got.Meta) != 1 {
		t.Errorf("the sibling does not match the request: %+v", got)
	}
	in = Request{Put: message.Put{Value: make([]byte, kv.InlineLimit+1)}, IsFirstAttempt: true}
	a = d.mustAssign(t, in)
	if v := a.record.Live[1].Value; !v.External || v.Inline != nil || v.Stamp <= got.Stamp {
		t.Errorf("a large value must be external, with a later timestamp: %+v", v)
	}
	in = Request{Put: message.Put{Value: make([]byte, kv.InlineLimit)}, IsFirstAttempt: true}
	if v := d.mustAssign(t, in).record.Live[2].Value; v.External {
		t.Errorf("a value at the limit must be inline: %+v", v)
	}
	v := d.mustAssign(t, Request{Put: message.Put{Tombstone: true}, IsFirstAttempt: true}).record.Live[3].Value
	if v.Kind != kv.KindTombstone || v.External || v.Length != 0 {
		t.Errorf("wrong tombstone: %+v", v)
	}
	if a.record.NMax != 5 {
		t.Errorf("NMax = %d, want it to stay 5", a.record.NMax)
	}
}

// A write's token must not cover another writer's live value, which the client has not seen. It does cover
// tombstones and expired values.
func TestTokenAfterWrite(t *testing.T) {
	soon := putOf("for now")
	soon.TTL = time.Minute
	for _, c := range []struct {
		name   string
		before Request
		at     time.Time
		covers bool
	}{
		{"a value", putOf("old"), baseTime, false},
		{"a tombstone", Request{Put: message.Put{Tombstone: true}, IsFirstAttempt: true}, baseTime, true},
		{"a value that is about to expire", soon, baseTime.Add(time.Minute - time.Millisecond), false},
		{"a value that has expired", soon, baseTime.Add(time.Minute), true},
	} {
		var d testReplica
		first := d.mustAssign(t, c.before)
		second, err := d.assign(putOf("new"), c.at)
		if err != nil {
			t.Fatal(err)
		}
		seen := second.token.Seen
		if got := seen.Covers(first.dot) && seen.Covers(second.dot); got != c.covers || !got && len(seen) > 0 {
			t.Errorf("after %s: the token has the wrong clock %v", c.name, seen)
		}
		next := putOf("next")
		next.Token = second.token
		if _, err := d.assign(next, c.at); err != nil {
			t.Fatal(err)
		}
		if got := d.values(c.at); (len(got) == 1) != c.covers {
			t.Errorf("after %s: a second write with the first one's token leaves the values %v", c.name, got)
		}
	}
}

// neededBlobs returns the large values that must be stored with a new record, each under its dot (version),
// including the write's own value. It must not require values that the old record already held.
func TestAssignmentBlobs(t *testing.T) {
	var d testReplica
	large := func(b byte) Request {
		return Request{Put: message.Put{Value: slices.Repeat([]byte{b}, kv.InlineLimit+1)}, IsFirstAttempt: true}
	}
	first := d.mustAssign(t, large('a'))
	second := d.mustAssign(t, large('b'))
	old := first.record
	blobs, err := second.neededBlobs(old, newBlobs(new(large('b'))))
	if err != nil || len(blobs) != 1 || blobs[0].Dot != second.dot || blobs[0].Data[0] != 'b' {
		t.Errorf("with only the write's own value missing: got %v, %v", blobs, err)
	}
	_, err = second.neededBlobs(kv.Record{}, newBlobs(new(large('b'))))
	var missing *message.MissingBlobsError
	if !errors.As(err, &missing) || !slices.Equal(missing.Dots, []vclock.Dot{first.dot}) {
		t.Errorf("with another write's value missing: got %v, want MissingBlobsError", err)
	}
	fetched := append(newBlobs(new(large('b'))), kv.Blob{Dot: first.dot, Data: large('a').Value})
	if blobs, err = second.neededBlobs(kv.Record{}, fetched); err != nil || len(blobs) != 2 || blobs[0].Data[0] != 'a' ||
		blobs[1].Data[0] != 'b' {
		t.Errorf("with both values given: got %v, %v", blobs, err)
	}
}

func TestAssignIDs(t *testing.T) {
	const minute = time.Minute
	for _, tt := range []struct {
		name    string
		before  func(d *testReplica) kv.WriteID
		at      time.Duration
		fresh   bool
		value   string
		code    kv.Code
		outcome kv.Outcome
		after   []string
	}{
		{"new", (*testReplica).unusedID, 0, false, "v", "", "", []string{"v"}},
		{"at the end of the window", (*testReplica).unusedID, message.WriteIDWindow, false, "v", "", "", []string{"v"}},
		{"too old", (*testReplica).unusedID, message.WriteIDWindow + time.Millisecond, false, "v", kv.CodeWriteIDExpired, kv.NotApplied, nil},
		{"issued slightly in the future", (*testReplica).unusedID, -minute, false, "v", "", "", []string{"v"}},
		{"issued far in the future", (*testReplica).unusedID, -3 * minute, false, "v", kv.CodeWriteIDExpired, kv.NotApplied, nil},
		{"repeated", (*testReplica).usedID, minute, false, "first", "", "", []string{"first"}},
		{"repeated after the window, still known", (*testReplica).usedID, 3 * minute, false, "first", "", "", []string{"first"}},
		{"repeated with another value", (*testReplica).usedID, minute, false, "other", kv.CodeWriteIDReused, kv.NotApplied, []string{"first"}},
		{"repeated after it was replaced", (*testReplica).replacedID, minute, false, "first", "", "", []string{"second"}},
		{"forgotten after many later writes", (*testReplica).forgottenID, 0, false, "first", kv.CodeWriteIDExpired, kv.Unknown, []string{"last"}},
		{"first attempt, older than all remembered ids", (*testReplica).oldUnusedID, 0, true, "v", "", "", []string{"last", "v"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var d testReplica
			in := putOf(tt.value)
			in.WriteID = tt.before(&d)
			in.IsFirstAttempt = tt.fresh
			_, err := d.assign(in, baseTime.Add(tt.at))
			var e *kv.Error
			if tt.code == "" && err != nil || tt.code != "" && (!errors.As(err, &e) || e.Code != tt.code || e.Outcome != tt.outcome) {
				t.Errorf("got %v, want code %q and outcome %q", err, tt.code, tt.outcome)
			}
			if got := d.values(baseTime.Add(tt.at)); !slices.Equal(got, tt.after) {
				t.Errorf("values %q, want %q", got, tt.after)
			}
		})
	}
}

func (d *testReplica) write(s string, id kv.WriteID, seen vclock.Clock) {
	in := putOf(s)
	in.WriteID, in.Token.Seen = id, seen
	if _, err := d.assign(in, baseTime); err != nil {
		panic(err)
	}
}

// unusedID returns a write id that no write has used.
func (d *testReplica) unusedID() kv.WriteID { return d.newID(baseTime) }

// usedID makes a write and returns its id.
func (d *testReplica) usedID() kv.WriteID {
	id := d.newID(baseTime)
	d.write("first", id, nil)
	return id
}

// replacedID returns the id of a write that a later write has replaced.
func (d *testReplica) replacedID() kv.WriteID {
	id := d.usedID()
	d.write("second", kv.WriteID{}, d.record.Clock)
	return id
}

// forgottenID returns a write id that the record no longer remembers. It makes one write, and then enough
// further writes to evict that write's id.
func (d *testReplica) forgottenID() kv.WriteID {
	id := d.usedID()
	for i := range kv.MaxIDs {
		d.write(strconv.Itoa(i), d.newID(baseTime.Add(time.Second)), d.record.Clock)
	}
	d.write("last", kv.WriteID{}, d.record.Clock)
	return id
}

// oldUnusedID returns an id that was never used, and is older than all ids that the record remembers.
func (d *testReplica) oldUnusedID() kv.WriteID {
	d.forgottenID()
	return d.newID(baseTime.Add(-time.Second))
}

// One fast clock must not make a record forget write ids. An old id is dropped only if both the replica's
// clock and the timestamp in a new write's id say that it has expired.
func TestAssignForgetsByTwoClocks(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for _, tt := range []struct {
		name   string
		now    time.Time // time on the replica's clock
		issued time.Time // timestamp in the id of the test's second write; zero if that write has no id
		kept   bool
	}{
		{"soon after", baseTime.Add(time.Second), baseTime.Add(time.Second), true},
		{"long after", baseTime.Add(year), baseTime.Add(year), false},
		{
			"the replica's clock is ahead",
			baseTime.Add(message.WriteIDMemory + time.Second), baseTime.Add(message.WriteIDWindow + 2*time.Second), true,
		},
		{"the replica's clock is ahead, no id", baseTime.Add(year), time.Time{}, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var d testReplica
			id := d.usedID()
			in := putOf("later")
			if !tt.issued.IsZero() {
				in.WriteID = d.newID(tt.issued)
			}
			a, err := d.assign(in, tt.now)
			if err != nil {
				t.Fatal(err)
			}
			if kept := a.record.IDFloor.Compare(id) < 0; kept != tt.kept {
				t.Errorf("id kept: %v, want %v", kept, tt.kept)
			}
		})
	}
}

func TestAssignConditions(t *testing.T) {
	var empty, held, deleted testReplica
	tag := func(d testReplica) uint64 {
		visible, _ := d.record.Visible(baseTime)
		return kv.ETag(visible)
	}
	held.mustAssign(t, putOf("a"))
	deleted.mustAssign(t, Request{Put: message.Put{Tombstone: true}, IsFirstAttempt: true})
	for _, tt := range []struct {
		name                 string
		c                    message.Condition
		empty, held, deleted bool
	}{
		{"none", message.Condition{}, true, true, true},
		{"if-match", message.Condition{IfMatch: []uint64{7, tag(held)}}, false, true, false},
		{"if-match, other tag", message.Condition{IfMatch: []uint64{7}}, false, false, false},
		{"if-match, empty list", message.Condition{IfMatch: []uint64{}}, false, false, false},
		{"if-match, tag of an empty key", message.Condition{IfMatch: []uint64{tag(empty)}}, false, false, false},
		{"if-match any", message.Condition{IfMatchAny: true}, false, true, false},
		{"if-none-match", message.Condition{IfNoneMatch: []uint64{tag(held)}}, true, false, true},
		{"if-none-match, other tag", message.Condition{IfNoneMatch: []uint64{7}}, true, true, true},
		{"if-none-match, empty list", message.Condition{IfNoneMatch: []uint64{}}, true, true, true},
		{"if absent", message.Condition{IfAbsent: true}, true, false, true},
		{"both", message.Condition{IfMatch: []uint64{tag(held)}, IfNoneMatch: []uint64{tag(held)}}, false, false, false},
	} {
		for _, s := range []struct {
			d    testReplica
			want bool
		}{{empty, tt.empty}, {held, tt.held}, {deleted, tt.deleted}} {
			in := putOf("b")
			in.Condition = tt.c
			// The condition has the same result whether the record is local or was read from other replicas.
			for _, elsewhere := range []bool{false, true} {
				d := s.d
				if elsewhere {
					d.record, in.PreRead = kv.Record{}, &read.Result{Merged: s.d.record}
				}
				_, err := d.assign(in, baseTime)
				var e *kv.Error
				if met := err == nil; met != s.want || !met && (!errors.As(err, &e) || e.Code != kv.CodePrecondition || e.Outcome != kv.NotApplied) {
					t.Errorf("%s on the values %q: wrong result %v", tt.name, s.d.values(baseTime), err)
				}
			}
		}
		// Retry the conditional write. If the condition fails, the outcome may be not_applied only when all
		// replicas were read, because an unread replica may have applied the first attempt.
		in := putOf("b")
		in.Condition, in.WriteID, in.IsFirstAttempt = tt.c, held.newID(baseTime), false
		for _, in.hasReadAll = range []bool{false, true} {
			d := held
			_, err := d.assign(in, baseTime)
			var e *kv.Error
			if errors.As(err, &e) && (e.Outcome == kv.NotApplied) != in.hasReadAll {
				t.Errorf("%s with hasReadAll=%v: wrong outcome: %v", tt.name, in.hasReadAll, err)
			}
		}
	}
}

// clientState is a client's context token, and the writes whose values that client has seen.
type clientState struct {
	vclock.Token
	writes map[string]bool
}

// In TestAssignReplacesOnlySeenValues, clients write with any token that they were ever given, retry writes
// and use conditions, at replicas that merge each other's records at random times. No write may replace a
// value that its client has not seen, and no token may cover such a value. No value may appear twice, or
// reappear after it was replaced, unless writes have replaced each other.
func TestAssignReplacesOnlySeenValues(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		replicas := make([]testReplica, 3)
		for i := range replicas {
			replicas[i].minted = vclock.Actor(1000 * i)
		}
		anyReplica := func() *testReplica { return &replicas[rapid.IntRange(0, 2).Draw(t, "replica")] }
		tokens := []clientState{{}}
		anyToken := func() clientState { return rapid.SampledFrom(tokens).Draw(t, "token") }
		used := map[string]Request{}      // the request that wrote each value
		dots := map[string][]vclock.Dot{} // maps each value to its dots, one for each attempt to write it
		superseded := map[string]bool{}   // values that were replaced by a client that had seen them
		replaced := func(name string, clock vclock.Clock) bool { return slices.ContainsFunc(dots[name], clock.Covers) }
		order, hasCycle := map[string]*modelWrite{}, false

		write := func(d *testReplica, in Request, s clientState) {
			old := d.record
			in.N, in.W = 3, quorum.One
			a, err := d.assign(in, baseTime)
			if errors.Is(err, errUnseen) {
				in.hasSearched = true
				in.PreRead = &read.Result{Merged: replicas[0].record.Merge(replicas[1].record).Merge(replicas[2].record)}
				a, err = d.assign(in, baseTime)
			}
			if err != nil {
				return
			}
			base := testReplica{record: old}
			if in.PreRead != nil {
				base.record = old.Merge(in.PreRead.Merged)
			}
			before := base.values(baseTime)
			name := string(in.Value)
			next := clientState{Token: a.token, writes: map[string]bool{name: true}}
			maps.Copy(next.writes, s.writes)
			if in.Overwrite || in.Condition.IfMatch != nil {
				for _, v := range before {
					next.writes[v] = true
				}
			}
			tokens = append(tokens, next)
			dots[name], order[name] = append(dots[name], a.dot), cmp.Or(order[name], new(modelWrite))
			if !a.token.Floor.Dominates(a.record.Clock) || !a.token.Floor.Dominates(in.Token.Floor) {
				t.Fatalf("the floor %v is below %v", a.token.Floor, a.record.Clock)
			}
			replaces := in.Token.Seen
			if in.Overwrite || in.namesValues() {
				replaces = replaces.Merge(base.record.Clock)
			}
			for v := range dots {
				if replaced(v, a.token.Seen) && !next.writes[v] && !superseded[v] {
					t.Fatalf("the token after %q covers %q", name, v)
				}
				if a.repeated || v == name || !replaced(v, replaces) {
					continue
				}
				if !next.writes[v] && !superseded[v] {
					t.Fatalf("%q replaced %q, which its client had not seen", name, v)
				}
				superseded[v], order[name].replaced = true, append(order[name].replaced, order[v])
				hasCycle = hasCycle || (len(dots[name]) > 1 && order[v].hasReplaced(order[name], map[*modelWrite]bool{}))
			}
			if a.repeated && !slices.Equal(before, d.values(baseTime)) {
				t.Fatalf("the retry of %q changed the values from %q to %q", name, before, d.values(baseTime))
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"read": func(*rapid.T) {
				d := anyReplica()
				s := clientState{Token: vclock.Token{Seen: d.record.Clock, Floor: d.record.Clock}, writes: map[string]bool{}}
				for _, v := range d.values(baseTime) {
					s.writes[v] = true
				}
				tokens = append(tokens, s)
			},
			"write": func(t *rapid.T) {
				d, s := anyReplica(), anyToken()
				in := putOf(fmt.Sprint("v", len(used)))
				in.Token, in.IsFirstAttempt = s.Token, false
				in.WriteID = replicas[0].newID(baseTime)
				in.Overwrite = rapid.IntRange(0, 9).Draw(t, "overwrite") == 0
				if visible, _ := d.record.Visible(baseTime); rapid.IntRange(0, 4).Draw(t, "condition") == 0 {
					in.Condition.IfMatch = []uint64{kv.ETag(visible)}
				}
				used[string(in.Value)] = in
				write(d, in, s)
			},
			"repeat": func(t *rapid.T) {
				if len(used) == 0 {
					t.Skip("nothing to repeat")
				}
				name := rapid.SampledFrom(slices.Sorted(maps.Keys(used))).Draw(t, "value")
				s := anyToken()
				in := used[name]
				in.Token, in.Condition = s.Token, message.Condition{}
				write(anyReplica(), in, s)
			},
			"merge": func(*rapid.T) {
				d := anyReplica()
				d.record = d.record.Merge(anyReplica().record)
			},
			"": func(t *rapid.T) {
				all := testReplica{record: replicas[0].record.Merge(replicas[1].record).Merge(replicas[2].record)}
				seen := map[string]bool{}
				for _, v := range all.values(baseTime) {
					if seen[v] || (superseded[v] && !hasCycle) {
						t.Fatalf("%q appears twice, or reappeared after it was replaced (replaced: %v)", v, superseded[v])
					}
					seen[v] = true
				}
			},
		})
	})
}

// A write whose deadline passes in the store's queue has timed out, which is not an internal error.
func TestDeadlineInQueue(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	_, err := (&leaderlessWrite{Context: ctx}).assignAndSend(message.SlotState{})
	e, _ := errors.AsType[*kv.Error](message.FinishError(message.NotAssigned(err), message.Put{}, 2))
	if e.Code != kv.CodeTimeout || e.Outcome != kv.NotApplied {
		t.Errorf("got %+v, want a timeout that was not applied", e)
	}
}
