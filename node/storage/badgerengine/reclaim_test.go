package badgerengine

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/starling-kv/starling/node/storage/engine"
)

// The first round compacts a store that has only flushed tables, and the second one that has two levels.
func TestFullCompactionFreesDeletedData(t *testing.T) {
	d := newDisk(t)
	d.Open(t)
	e, value := d.lastEngine(t), bytes.Repeat([]byte{1}, 10<<10)
	for round := range 2 {
		for i := range 1999 { // write 1,000 keys, and delete all but the last
			var b engine.Batch
			if key := fmt.Appendf(nil, "r%d-%d", i%1000, round); i < 1000 {
				b.Set(key, value)
			} else {
				b.Delete(key)
			}
			if err := e.Commit(&b, false); err != nil {
				t.Fatal(err)
			}
		}
		e.StartCompaction()
		eventually(t, "the compaction ends", func() bool { return !e.Compaction().Running })
		if c := e.Compaction(); c.Err != nil || c.After > 1<<20 {
			t.Fatalf("round %d: %+v", round, c)
		}
	}
	d.Kill(t)
	reopened := d.Open(t)
	defer reopened.Close()
	var left []string
	err := reopened.Scan(nil, nil, func(key, _ []byte) error { left = append(left, string(key)); return nil })
	if err != nil || fmt.Sprint(left) != "[r999-0 r999-1]" {
		t.Errorf("after a kill: %v, %v", left, err)
	}
}
