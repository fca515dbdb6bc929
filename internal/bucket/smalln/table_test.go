package smalln

import (
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func noteBucket(h *Holdings, name string) {
	h.Note(kv.Slot{Key: kv.Key{Bucket: name, Name: "k"}}, 2, time.UnixMilli(5))
}

func TestTooManyBucketsStandForAll(t *testing.T) {
	var h Holdings
	for i := range MaxBuckets + 10 {
		if got := h.Has("other"); got != (i > MaxBuckets) {
			t.Fatalf("with %d buckets, another one matches: %v", i, got)
		}
		noteBucket(&h, strconv.Itoa(i))
	}
	if _, ok := h.BeginWrite("other", 1, time.Time{}); ok {
		t.Error("a write was added to a full report")
	}
	table, err := DecodeTable(Table{1: h.BuildReport()}.Append(nil))
	if err != nil || table.FindSmallestN("other") == 0 {
		t.Fatalf("the decoded table does not match every bucket: %v", err)
	}
	h.BeginCheck()
	noteBucket(&h, "7")
	h.DropUnconfirmed(time.Time{})
	table = table.Merge(Table{1: h.BuildReport()})
	if table.FindSmallestN("other") > 0 || table.FindSmallestN("8") > 0 || table.FindSmallestN("7") == 0 {
		t.Errorf("after the check, the table is %v", table)
	}
}

// A node has lost its disk, and its clock has gone back.
func TestReportSupersedesAForgottenOne(t *testing.T) {
	for _, version := range []uint64{5, 900} {
		var h Holdings
		noteBucket(&h, "new")
		table := Table{1: {Version: version, Buckets: []string{"old"}}}.Merge(Table{1: h.BuildReport()})
		h.Adopt(table[1])
		if table = table.Merge(Table{1: h.BuildReport()}); table.FindSmallestN("new") == 0 || table.FindSmallestN("old") == 0 {
			t.Errorf("the table is %v", table)
		}
		if table.Without(func(id kv.NodeID) bool { return id == 1 }).FindSmallestN("new") > 0 {
			t.Error("the report of a removed node still counts")
		}
	}
}

func FuzzDecodeTable(f *testing.F) {
	f.Add(Table{1: {Version: 2, Buckets: []string{"a", "b"}}, 2: {Version: 1}}.Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		table, err := DecodeTable(b)
		if err != nil {
			return
		}
		if again, err := DecodeTable(table.Append(nil)); err != nil || again.Digest() != table.Digest() {
			t.Errorf("%v became %v: %v", table, again, err)
		}
	})
}
