package data

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
)

// A key's name says how its deletion goes: "long" keys make progress until time runs out, "stuck" keys make none,
// and "bad" keys fail immediately.
func TestDropPageRewindsAfterTimeout(t *testing.T) {
	deleteKey := func(ctx context.Context, t wholekey.Target) (bool, error) {
		switch t.Key.Name {
		case "long", "stuck":
			<-ctx.Done()
			return t.Key.Name == "long", ctx.Err()
		case "bad":
			return false, errors.New("damaged")
		}
		return true, nil
	}
	for names, want := range map[string]string{
		"a bad c":      "deleted 2, failed [bad], more false, next end",
		"a long z":     "deleted 2, failed [], more true, next a",
		"bad stuck z":  "deleted 1, failed [bad], more true, next bad",
		"long m":       "deleted 1, failed [], more true, next start",
		"stuck z":      "deleted 1, failed [stuck], more false, next end",
		"stuck long z": "deleted 1, failed [stuck], more true, next stuck",
		"a long bad":   "deleted 1, failed [], more true, next a",
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			var keys []coordinator.ListedKey
			for name := range strings.FieldsSeq(names) {
				keys = append(keys, coordinator.ListedKey{Name: name})
			}
			out := droppedPage{Next: "end"}
			new(Service).deleteListed(ctx, &coordinator.List{Bucket: "b", After: "start"}, keys, deleteKey, &out)
			failed := make([]string, 0, len(out.Failed))
			for _, f := range out.Failed {
				failed = append(failed, string(f.Key))
			}
			if got := fmt.Sprintf("deleted %d, failed %v, more %t, next %s", out.Deleted, failed, out.More, string(out.Next)); got != want {
				t.Errorf("%s: %s, want %s", names, got, want)
			}
		})
	}
}
