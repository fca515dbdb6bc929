package pledge

import (
	"reflect"
	"slices"
	"testing"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

func setOf(partitions ...uint16) Set {
	return SelectPartitions(ring.MaxPartitions, func(p uint16) bool { return slices.Contains(partitions, p) })
}

func TestScopeArithmetic(t *testing.T) {
	a, b := Scope{"x": setOf(0, 9, 65535), "y": setOf(1)}, Scope{"x": setOf(8, 65535), "y": setOf(1), "z": ""}
	if got, want := a.Minus(b), (Scope{"x": setOf(0, 9), "y": ""}); !reflect.DeepEqual(got, want) {
		t.Errorf("the difference is %q, want %q", got, want)
	}
	sum := a.Plus(b)
	if got := slices.Collect(sum.Partitions().All()); len(sum) != 3 || !slices.Equal(got, []uint16{0, 1, 8, 9, 65535}) {
		t.Errorf("the union has %d buckets and the partitions %v", len(sum), got)
	}
}

func TestLaterPledgeWins(t *testing.T) {
	first := Table{}.Put(1, 5, Scope{"b": setOf(1)})
	order := []Table{
		first,
		first.Void(),
		first.Put(1, 5, Scope{"b": setOf(2)}),
		first.Put(1, 5, Scope{"b": setOf(3)}),   // the same version again, after an undetected rollback
		Table{}.Put(1, 6, Scope{"b": setOf(0)}), // after a lost disk
	}
	for i, later := range order {
		for j, earlier := range order[:i] {
			if d := later.Digest(); d == earlier.Digest() || later.Merge(earlier).Digest() != d || earlier.Merge(later).Digest() != d {
				t.Errorf("pledge %d does not replace pledge %d", i, j)
			}
		}
	}
}

func checkEncoding[T interface{ Append(dst []byte) []byte }](t *testing.T, want T, decode func([]byte) (T, error)) {
	t.Helper()
	b := want.Append(nil)
	if got, err := decode(b); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decoded %+v (%v), want %+v", got, err, want)
	}
	for n := 1; n < len(b); n++ {
		if _, err := decode(b[:n]); err == nil {
			t.Errorf("the first %d bytes of a %T were accepted", n, want)
		}
	}
	b[0]++
	if _, err := decode(b); err == nil {
		t.Errorf("a %T of a later version was accepted", want)
	}
}

func TestEncodings(t *testing.T) {
	s := Scope{"a": setOf(1, 20), "b": setOf(1, 20), "c": "", "d": setOf(2)}
	checkEncoding(t, Table{}.Put(1, 2, s).Put(3, 4, Scope{"e": setOf(5)}), DecodeTable)
	checkEncoding(t, State{s, 1, 2}, DecodeState)
	checkEncoding(t, Query{setOf(7)}, DecodeQuery)
	checkEncoding(t, Report{Version{1, 2}, 3, true, s, map[uint16]uint64{4: 5, 6: 7}, map[uint16]uint64{8: 9}}, DecodeReport)
}

func TestWithdrawalIgnoresOtherViewsAndPledges(t *testing.T) {
	w := Withdrawal{
		Self: 1, Scope: Scope{"b": setOf(0)}, Version: Version{1, 4}, View: 7, Members: []kv.NodeID{1, 2, 3, 4},
		Anchors: func(uint16) [][]kv.NodeID { return [][]kv.NodeID{{1, 2, 3}} },
	}
	for name, r := range map[string]Report{
		"valid":                     {Stored: w.Version, View: 7, Registered: true},
		"another view":              {Stored: w.Version, View: 8, Registered: true},
		"an earlier pledge":         {Stored: Version{1, 2}, View: 7, Registered: true},
		"possibly rolled-back disk": {Stored: w.Version, View: 7},
	} {
		if got := FindReleased(w, map[kv.NodeID]Report{2: r}).Has("b", 0); got != (name == "valid") {
			t.Errorf("%s: released is %t", name, got)
		}
	}
}
