package slowlog

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
)

func TestLogIsBounded(t *testing.T) {
	var l Log
	long := strings.Repeat("k", 10*maxNameBytes)
	for range 3 * MaxEntries {
		l.Add(Entry{Keys: []jsontext.Text{jsontext.Text(long)}, ClientName: long}, time.Second)
	}
	got := l.Entries()
	if len(got) != MaxEntries || got[0].ID != 3*MaxEntries-1 || got[MaxEntries-1].ID != 2*MaxEntries {
		t.Fatalf("%d entries, with IDs from %d to %d", len(got), got[0].ID, got[len(got)-1].ID)
	}
	if want := long[:maxNameBytes] + "..."; string(got[0].Keys[0]) != want || got[0].ClientName != want || got[0].Microseconds != 1e6 {
		t.Errorf("the newest entry is %+v", got[0])
	}
	l.Reset()
	l.Add(Entry{}, time.Second)
	if got := l.Entries(); len(got) != 1 || got[0].ID != 3*MaxEntries {
		t.Errorf("after a reset, the log holds %+v", got)
	}
}
