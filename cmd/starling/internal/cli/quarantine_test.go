package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/recovery/quarantine"
)

// quarantinedJSON returns a record of /quarantine with the given number of 2 KiB siblings.
func quarantinedJSON(key, why string, siblings int) string {
	return fmt.Sprintf(`{"bucket":"b","key":%q,"partition":2,"since":"2026-11-22T10:00:00Z","why":%q,"hash":"%016x","siblings":[%s]}`,
		key, why, len(key), strings.TrimSuffix(strings.Repeat(`{"length":2048},`, siblings), ","))
}

// quarantinedItemJSON returns a record of /quarantine for a collection item.
func quarantinedItemJSON(key, kind, item string) string {
	return strings.Replace(quarantinedJSON(key, "maybe_deleted", 1), "{", fmt.Sprintf(`{"item_kind":%q,"item":%q,`, kind, item), 1)
}

func TestQuarantine(t *testing.T) {
	f := newFakeCluster(t, 3)
	if r := starling(t, "", "quarantine"); r.code != 0 || strings.Count(r.out, "nothing") != 3 {
		t.Errorf("%+v", r)
	}
	all := make([]string, 2*admincmd.MaxQuarantinePage+1)
	for i := range all {
		all[i] = quarantinedJSON(fmt.Sprintf("k%d", i), "maybe_deleted", 1)
	}
	old := strings.Replace(quarantinedJSON("k1", "not_owner", 1), `"2026-11-22T10:00:00Z"`, "null", 1)
	f.quarantined = map[string][]string{"n1": {quarantinedJSON("k0", "waits", 1), old}, "n2": all}
	f.nodes[2].Close()
	r := starling(t, "", "quarantine", "--limit=3")
	checkGolden(t, "quarantine", r.out)
	if r.code != base.ExitFailure || !strings.Contains(r.err, "the quarantine of n3") {
		t.Errorf("%+v", r)
	}
	r = starling(t, "", "quarantine", "--limit=0", "-o", "json")
	var states []admincmd.QuarantineState
	err := json.Unmarshal([]byte(r.out), &states)
	if err != nil || len(states) != 3 || len(states[1].Records) != len(all) || states[2].Error == "" {
		t.Errorf("%v: %.500s", err, r.out)
	}
	if r := starling(t, "", "quarantine", "list", "--key=b/k700", "--node=n2"); r.code != 0 || strings.Count(r.out, "b/k700") != 1 ||
		strings.Count(r.out, "\n") != 2 {
		t.Errorf("one key of one node: %+v", r)
	}
	if r := starling(t, "", "quarantine", "--bucket=c"); strings.Contains(r.out, "b/") || strings.Count(r.out, "nothing") != 2 {
		t.Errorf("another bucket: %+v", r)
	}
}

// Invalid arguments are rejected before any record is removed.
func TestQuarantineRefuses(t *testing.T) {
	f := newFakeCluster(t, 1)
	f.quarantined = map[string][]string{"n1": {quarantinedJSON("k", "maybe_deleted", 1)}}
	for _, c := range []struct {
		args string
		code int
		want string
	}{
		{"--limit=-1", base.ExitUsage, "0 for all"},
		{"--node=nope", base.ExitUsage, "no member is named nope"},
		{"--bucket=a/b", base.ExitUsage, "letters, digits"},
		{"restore", base.ExitUsage, "--all"},
		{"restore --all --key=b/k", base.ExitUsage, "can't be used together"},
		{"restore --key=b/x", base.ExitFailure, "no record of b/x is in quarantine"},
		{"discard --all", base.ExitUsage, "--yes"},
		{"discard --yes", base.ExitUsage, "--key BUCKET/KEY"},
	} {
		r := starling(t, "", append([]string{"quarantine"}, strings.Fields(c.args)...)...)
		if r.code != c.code || !strings.Contains(r.err, c.want) {
			t.Errorf("%s: %+v", c.args, r)
		}
	}
	if f.requestCount(http.MethodPost) > 0 {
		t.Error("something was removed")
	}
}

func TestQuarantineRestore(t *testing.T) {
	f := newFakeCluster(t, 2)
	if r := starling(t, "", "quarantine", "restore", "--all"); r.code != 0 || r.out != "there are no quarantined records to restore\n" {
		t.Errorf("%+v", r)
	}
	f.quarantined = map[string][]string{
		"n1": {quarantinedJSON("lost", "maybe_deleted", 1), quarantinedJSON("tombstone", "maybe_deleted", 1)},
		"n2": {quarantinedJSON("lost", "not_owner", 1), quarantinedJSON("several", "maybe_deleted", 4)},
	}
	f.outcomes = map[string][]quarantine.SiblingResult{
		"b/tombstone": {quarantine.Deletion},
		"b/several":   {quarantine.AlreadyPresent, quarantine.Replaced, quarantine.Replaced},
	}
	r := starling(t, "", "quarantine", "restore", "--all")
	checkGolden(t, "quarantine-restore", r.out)
	if r.code != 0 || r.err != "" || len(f.quarantined["n1"]) != 1 || len(f.quarantined["n2"]) != 0 {
		t.Errorf("%+v; left: %v", r, f.quarantined)
	}
	r = starling(t, "", "quarantine", "restore", "--key=b/tombstone", "-o", "json")
	var out []admincmd.Resolution
	err := json.Unmarshal([]byte(r.out), &out)
	if err != nil || r.code != 0 || len(out) != 1 || out[0].Removed || out[0].Siblings[0].Became != string(quarantine.Deletion) {
		t.Errorf("%v: %+v", err, r)
	}
}

// Each collection item is restored or discarded as its own record, and --key selects all items of the key.
func TestQuarantineItems(t *testing.T) {
	f := newFakeCluster(t, 1)
	f.quarantined = map[string][]string{"n1": {
		quarantinedJSON("ann", "maybe_deleted", 1), quarantinedItemJSON("ann", "hash", "city"), quarantinedItemJSON("ann", "receipt", "%00%01"),
		quarantinedItemJSON("ann", "set", "oat%20bread"), quarantinedItemJSON("bob", "set", "milk"),
	}}
	f.outcomes = map[string][]quarantine.SiblingResult{
		"b/ann": {quarantine.NotRestorable}, "b/ann hash city": {quarantine.Conflicting}, "b/ann receipt %00%01": {quarantine.NotRestorable},
	}
	checkGolden(t, "quarantine-items", starling(t, "", "quarantine").out+starling(t, "", "quarantine", "restore", "--key=b/ann").out)
	if len(f.quarantined["n1"]) != 4 {
		t.Errorf("left: %v", f.quarantined)
	}
	if r := starling(t, "", "quarantine", "discard", "--key=b/ann", "--yes"); r.code != 0 || len(f.quarantined["n1"]) != 1 {
		t.Errorf("%+v; left: %v", r, f.quarantined)
	}
}

// A record that fails to restore is reported and stays in quarantine. The other records are still restored.
func TestQuarantineRestoreFails(t *testing.T) {
	f := newFakeCluster(t, 1)
	f.quarantined = map[string][]string{"n1": {quarantinedJSON("first", "waits", 1), quarantinedJSON("second", "maybe_deleted", 1)}}
	f.setFault(func(_ string, r *http.Request) int {
		if strings.Contains(r.URL.Path, "/first") {
			return http.StatusServiceUnavailable
		}
		return 0
	})
	r := starling(t, "", "quarantine", "restore", "--bucket=b")
	if r.code != base.ExitFailure || !strings.Contains(r.err, "restore failed for 1 of 2 records") ||
		!strings.Contains(r.err, "b/first at n1") {
		t.Errorf("%+v", r)
	}
	if !strings.Contains(r.out, "failed\n") || !strings.Contains(r.out, "1 record restored") || len(f.quarantined["n1"]) != 1 {
		t.Errorf("%+v; left: %v", r, f.quarantined)
	}
}

func TestQuarantineDiscard(t *testing.T) {
	f := newFakeCluster(t, 1)
	all := []string{quarantinedJSON("k", "maybe_deleted", 1), quarantinedJSON("other", "maybe_deleted", 2)}
	f.quarantined = map[string][]string{"n1": slices.Clone(all)}
	ask := func(answer string, args ...string) result {
		w := &base.Env{Stdin: strings.NewReader(answer), IsTerminal: true}
		return starlingIn(t.Context(), w, append([]string{"quarantine", "discard"}, args...)...)
	}
	for _, answer := range []string{"", "\n", "no\n", "yours\n"} {
		r := ask(answer, "--all")
		if r.code != base.ExitFailure || !strings.Contains(r.err, "Permanently discard 2 records? [y/N] starling: nothing was discarded") {
			t.Errorf("%q: %+v", answer, r)
		}
	}
	if !slices.Equal(f.quarantined["n1"], all) {
		t.Errorf("discarded without a yes: left %v", f.quarantined["n1"])
	}
	checkGolden(t, "quarantine-discard", ask("Yes\n", "--key=b/other").out)
	if !slices.Equal(f.quarantined["n1"], all[:1]) {
		t.Errorf("left %v", f.quarantined["n1"])
	}
	r := starling(t, "", "quarantine", "discard", "--all", "--yes", "-o", "json")
	var out []admincmd.Resolution
	if err := json.Unmarshal([]byte(r.out), &out); err != nil || r.code != 0 || len(out) != 1 || !out[0].Removed ||
		len(f.quarantined["n1"]) != 0 {
		t.Errorf("%v: %+v; left: %v", err, r, f.quarantined)
	}
}
