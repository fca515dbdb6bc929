package admin

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
)

// keyList builds one page of a key listing. names holds the key names, separated by spaces, and next is the
// page's cursor.
func keyList(names, next string) coordinator.ListResult {
	l := coordinator.ListResult{Next: next}
	for name := range strings.FieldsSeq(names) {
		l.Keys = append(l.Keys, coordinator.ListedKey{Name: name, Presence: coordinator.Presence{Values: 1}})
	}
	return l
}

func TestMergeKeyLists(t *testing.T) {
	for _, c := range []struct {
		from, target coordinator.ListResult
		deleteExtra  bool
		want         string
	}{
		{keyList("a b c", ""), keyList("", ""), false, `a b c to ""`},
		{keyList("a b c", "c"), keyList("b d", "d"), false, `a b(there) c to "c"`},
		{keyList("a b c d", "d"), keyList("b c", "c"), true, `a b(there) c(there) to "c"`},
		{keyList("b", ""), keyList("a b c", "c"), true, `b(there) a(gone) c(gone) to "c"`},
		{keyList("b d", "d"), keyList("a c e", ""), true, `b d a(gone) c(gone) to "d"`},
		{keyList("", ""), keyList("a", ""), false, `to ""`},
	} {
		keys, next := mergeKeyLists(c.from, c.target, c.deleteExtra)
		var all strings.Builder
		for _, k := range keys {
			all.WriteString(k.Name + map[bool]string{true: "(there)"}[k.inTarget] + map[bool]string{true: "(gone)"}[k.onlyInTarget] + " ")
		}
		if got := fmt.Sprintf("%sto %q", all.String(), next); got != c.want {
			t.Errorf("%v and %v: %s, want %s", c.from, c.target, got, c.want)
		}
	}
}

func TestCopyPageRewindsAfterTimeout(t *testing.T) {
	s := &Service{Copy: func(ctx context.Context, from wholekey.Source, _ wholekey.Target, _ wholekey.CopyMode) (bool, error) {
		if from.Name == "slow" {
			<-ctx.Done()
			return false, ctx.Err()
		}
		return true, nil
	}}
	for names, want := range map[string]string{
		"a b":      "copied 2, failed 0, next end",
		"a slow z": "copied 1, failed 0, next a",
		"slow z":   "copied 1, failed 1, next end",
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			keys, _ := mergeKeyLists(keyList(names, ""), coordinator.ListResult{}, false)
			out := s.copyAll(ctx, keys, copyParams{from: "a"}, "b", "end")
			if got := fmt.Sprintf("copied %d, failed %d, next %s", out.Copied, len(out.Failed), string(out.Next)); got != want {
				t.Errorf("%s: %s, want %s", names, got, want)
			}
		})
	}
}
