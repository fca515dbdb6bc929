package dictionary

import (
	"bytes"
	"encoding/base64"
	"math/rand/v2"
	"testing"

	"github.com/starling-kv/starling/internal/dev/sampledata"
)

// Stored values depend on this encoding: id 300, length 23, a copy of 20 bytes from the dictionary, and a literal.
func TestStoredFormat(t *testing.T) {
	set := Set{300: New(300, []byte(`{"status":"paid","n":0}`))}
	stored := []byte("\xac\x02\x17\x4e\x17\x00\x08:7}")
	if got, ok := set.Decompress(stored); !ok || string(got) != `{"status":"paid","n":7}` {
		t.Errorf("got %q, %v", got, ok)
	}
	for _, bad := range [][]byte{nil, stored[:2], stored[:7], stored[1:], []byte("\xac\x02\xff\xff\xff\x7f")} {
		if got, ok := set.Decompress(bad); ok {
			t.Errorf("%q was decompressed to %q", bad, got)
		}
	}
}

func TestTrainerFollowsTheValues(t *testing.T) {
	random := rand.NewChaCha8([32]byte{})
	noise := func() []byte {
		b := make([]byte, 600)
		_, _ = random.Read(b)
		return base64.StdEncoding.AppendEncode(nil, b)
	}
	order := func() []byte { return sampledata.AppendOrder(nil, int64(random.Uint64())) }
	var trainer Trainer
	var current *Dictionary
	for _, phase := range []struct {
		name         string
		next         func() []byte
		dictionaries int
		pays         bool
	}{
		{"random text", noise, 0, false},
		{"orders", order, 2, true}, // orders repeat enough within themselves that even the random samples pay
		{"random text again", noise, 0, false},
		{"orders again", order, 0, true},
		{"other field names", func() []byte { return bytes.ToUpper(order()) }, 1, true},
	} {
		var last Decision
		added := 0
		for range 8 {
			for due := false; !due; trainer.skip = 0 {
				due = trainer.Observe(phase.next())
			}
			if last = trainer.RunTrial(current); last.Better != nil {
				current, added = New(1, last.Better), added+1
			}
		}
		if added != phase.dictionaries || last.Pays != phase.pays {
			t.Errorf("%s: %d new dictionaries, pays: %v", phase.name, added, last.Pays)
		}
	}
}
