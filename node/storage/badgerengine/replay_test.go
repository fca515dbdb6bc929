package badgerengine

import (
	"bytes"
	"os"
	"testing"

	"github.com/starling-kv/starling/node/storage/engine"
)

// Log repair distinguishes a log that was cut short by a kill or a power failure from a log that the disk has
// damaged.
func TestLogState(t *testing.T) {
	d := newDisk(t)
	s := openStore(t, d)
	fillStore(t, s, 51, 99)
	d.Kill(t)
	closeStore(t, s)
	path := d.enginePath("00001" + logSuffix)
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	used := len(bytes.TrimRight(text, "\x00"))
	starts := []int{}
	for at := logHeaderLen; at < used; at += logEntrySize(text[at:]) {
		starts = append(starts, at)
	}
	middle, last := starts[len(starts)/2], starts[len(starts)-1]
	garble := func(b []byte) {
		for i := range b {
			b[i] ^= byte(i*37 + 5)
		}
	}
	for _, c := range []struct {
		what    string
		corrupt func(log []byte)
		want    engine.End
	}{
		{"killed", func([]byte) {}, engine.EndWhole},
		{"killed in an entry", func(log []byte) { clear(log[middle+40:]) }, engine.EndWhole},
		{"killed in the head of an entry", func(log []byte) { clear(log[middle+2:]) }, engine.EndWhole},
		{"killed before the checksum", func(log []byte) { clear(log[used-4:]) }, engine.EndWhole},
		{"a page that was not synced", func(log []byte) { clear(log[8192:12288]) }, engine.EndGap},
		{"the end of a page", func(log []byte) { clear(log[middle : middle&^4095+4096]) }, engine.EndGap},
		{"damaged in the middle", func(log []byte) { garble(log[middle+10 : middle+14]) }, engine.EndLost},
		{"damaged lengths", func(log []byte) { garble(log[middle : middle+4]) }, engine.EndLost},
		{"the last entry damaged", func(log []byte) { garble(log[last+6 : last+9]) }, engine.EndLost},
		{"its checksum damaged", func(log []byte) { garble(log[used-3 : used]) }, engine.EndLost},
	} {
		log := bytes.Clone(text)
		c.corrupt(log)
		if _, got := repairLog(log); got != c.want {
			t.Errorf("%s: end %d, want %d", c.what, got, c.want)
		}
	}
	for at := 512; at < used; at += 512 { // a killed process typically stops at a page boundary
		log := bytes.Clone(text)
		clear(log[at:])
		if _, got := repairLog(log); got != engine.EndWhole {
			t.Errorf("killed at byte %d: end %d", at, got)
		}
	}
	for _, at := range starts { // a large memory copy stores the bytes before the first 32-byte boundary last
		log := bytes.Clone(text)
		clear(log[at+logEntrySize(text[at:])/2:])
		clear(log[at : at/32*32+32])
		if _, got := repairLog(log); got != engine.EndWhole {
			t.Errorf("killed before the first bytes of the entry at %d were there: end %d", at, got)
		}
	}

	for at := logHeaderLen; at < used; at += 97 {
		log := bytes.Clone(text)
		copy(log[at:], "damaged by the disk")
		if _, got := repairLog(log); got == engine.EndWhole {
			t.Errorf("damaged at byte %d of %d: end %d", at, used, got)
		}
	}

	garble(text[middle+10 : middle+14])
	if err := os.WriteFile(path, text, 0o600); err != nil {
		t.Fatal(err)
	}
	// Every start reports the damage until ClearLogState is called.
	for start, want := range []engine.End{engine.EndLost, engine.EndLost, engine.EndWhole} {
		s = openStore(t, d)
		e := d.lastEngine(t)
		if got := e.End(); got != want {
			t.Errorf("start %d: end %d, want %d", start, got, want)
		}
		if start > 0 {
			if err := e.ForgetEnd(); err != nil {
				t.Error(err)
			}
		}
		closeStore(t, s)
	}
}
