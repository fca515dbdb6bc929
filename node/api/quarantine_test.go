package api

import (
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/recovery/quarantine"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

func quarantineEntries(t *testing.T) []quarantine.Entry {
	t.Helper()
	hostile := kv.Key{Bucket: "b", Name: hostileName}
	at := func(partition uint16, key kv.Key) kv.Slot {
		return kv.Slot{Target: kv.Quarantine, Partition: partition, Key: key}
	}
	return []quarantine.Entry{
		{Slot: at(2, hostile), Since: epoch, Reason: quarantine.MaybeDeleted, Record: fullRecord(t)},
		{Slot: at(7, kv.Key{Bucket: "b", Name: "k"}), Reason: quarantine.AwaitingMerge},
		{Slot: at(7, hostile), Since: epoch, Reason: quarantine.NotOwner},
		{Slot: at(7, hostile.Of(kv.ItemHash, hostileName)), Reason: quarantine.MaybeDeleted, Record: fullRecord(t)},
		{Slot: at(7, hostile.Of(kv.ItemHash, "name")), Reason: quarantine.AwaitingMerge},
	}
}

// Following the field "next" of /quarantine returns every record once.
func TestQuarantinePages(t *testing.T) {
	n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = &fakeRepairs{quarantined: quarantineEntries(t)} })
	a := n.adminGet("/quarantine?limit=2")
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "quarantine.json", indentJSON(t, a.body))
	var keys []string
	for next, first := "", true; next != "" || first; first = false {
		target := "/quarantine?limit=1&after=" + url.QueryEscape(next)
		var page schema.QuarantinePage
		if a := n.adminGet(target); json.Unmarshal([]byte(a.body), &page) != nil || len(page.Records) != 1 {
			t.Fatalf("%s: %d %s", target, a.status, a.body)
		}
		keys = append(keys, page.Records[0].Why)
		next = page.Next
	}
	if got := strings.Join(keys, " "); got != "maybe_deleted waits not_owner maybe_deleted waits" {
		t.Errorf("the pages contain %s", got)
	}
}

func TestQuarantineRefused(t *testing.T) {
	for _, c := range []struct {
		target string
		err    error
		status int
		want   string
	}{
		{"/quarantine?limit=0", nil, 400, "1 to 1000 records"},
		{"/quarantine?limit=1001", nil, 400, "1 to 1000 records"},
		{"/quarantine?limit=all", nil, 400, "1 to 1000 records"},
		{"/quarantine?after=7", nil, 400, "missing key"},
		{"/quarantine?after=65536/b/k", nil, 400, "of the previous page"},
		{"/quarantine?after=-1/b/k", nil, 400, "of the previous page"},
		{"/quarantine?after=7/b/k?heap/milk", nil, 400, "not known to this version"},
		{"/quarantine?after=7/b/k?set/", nil, 400, "the name of an item is empty"},
		{"/quarantine?page=2", nil, 400, "this route accepts after, limit"},
		{"/quarantine", errBroken, 500, "log for request"},
	} {
		n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = &fakeRepairs{err: c.err} })
		if a := n.adminGet(c.target); a.status != c.status || !strings.Contains(a.body, c.want) {
			t.Errorf("%s: %d %s", c.target, a.status, a.body)
		}
		if a := do(t, n.data, "GET", c.target, ""); a.status != 404 {
			t.Errorf("the data port serves /quarantine: %d", a.status)
		}
	}
}

// A request to restore or discard a record identifies it by key and hash, and the response reports on every
// sibling.
func TestResolveQuarantined(t *testing.T) {
	all := &fakeRepairs{quarantined: quarantineEntries(t)}
	n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = all })
	target := "b/" + kv.EscapeName(hostileName) + "?hash=" + all.quarantined[0].Record.Hash()
	a := do(t, n.admin, "POST", "/quarantine/restore/"+target, "")
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	checkGolden(t, "restored.json", indentJSON(t, a.body))
	if a := do(t, n.admin, "POST", "/quarantine/discard/"+target, ""); a.status != 200 || strings.Count(a.body, `"became":"discarded"`) != 3 {
		t.Errorf("%d %s", a.status, a.body)
	}
	hash := all.quarantined[0].Record.Hash()
	want := []string{fmt.Sprintf("restore %q %s", hostileName, hash), fmt.Sprintf("discard %q %s", hostileName, hash)}
	if !slices.Equal(all.resolved, want) {
		t.Errorf("%q, want %q", all.resolved, want)
	}
}

// A quarantined collection item can be restored by the kind and name that /quarantine lists.
func TestResolveQuarantinedItem(t *testing.T) {
	all := &fakeRepairs{quarantined: quarantineEntries(t)[3:4]}
	n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = all })
	var page schema.QuarantinePage
	if a := n.adminGet("/quarantine"); json.Unmarshal([]byte(a.body), &page) != nil || len(page.Records) != 1 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	r := page.Records[0]
	target := fmt.Sprintf("/quarantine/restore/%s/%s?hash=%s&item_kind=%s&item=%s", r.Bucket, r.Key, r.Hash, r.ItemKind, r.Item)
	var out schema.QuarantineResult
	a := do(t, n.admin, "POST", target, "")
	if err := json.Unmarshal([]byte(a.body), &out); err != nil || len(out.Siblings) != 3 || out.ItemKind != "hash" || out.Item != r.Item {
		t.Errorf("%v: %d %s", err, a.status, a.body)
	}
}

func TestResolveQuarantinedRefused(t *testing.T) {
	changed := &kv.Error{Code: kv.CodePrecondition, Message: "list it again"}
	for _, c := range []struct {
		target string
		err    error
		status int
		want   string
	}{
		{"b/k", nil, 400, "missing parameter hash"},
		{"b/k?hash=7", nil, 400, "use the record's hash"},
		{"b/k?hash=0123456789abcdef&n=3", nil, 400, "this route accepts hash"},
		{"b/k?hash=0123456789abcdef&item=milk", nil, 400, "parameters item_kind and item"},
		{"b/k?hash=0123456789abcdef&item_kind=set", nil, 400, "parameters item_kind and item"},
		{"b/k?hash=0123456789abcdef&item_kind=set&item=milk&item=oil", nil, 400, "parameter item is given twice"},
		{"b/k?hash=0123456789abcdef&item_kind=heap&item=milk", nil, 400, "not known to this version"},
		{"b/?hash=0123456789abcdef", nil, 400, "the key is empty"},
		{"b/k?hash=0123456789abcdef", changed, 412, "list it again"},
		{"b/k?hash=0123456789abcdef", errBroken, 500, "log for request"},
	} {
		for _, what := range []string{"/quarantine/restore/", "/quarantine/discard/"} {
			n := startServer(t, new(fakeKV), func(o *Options) { o.Repairs = &fakeRepairs{err: c.err} })
			if a := do(t, n.admin, "POST", what+c.target, ""); a.status != c.status || !strings.Contains(a.body, c.want) {
				t.Errorf("%s%s: %d %s", what, c.target, a.status, a.body)
			}
		}
	}
}

// /replica shows a quarantined record with its values, separately from the record that the node serves.
func TestReplicaInQuarantine(t *testing.T) {
	held := storedRecords(t)[:1]
	held[0].Quarantined = true
	n := startServer(t, new(fakeKV), withInspector(&fakeInspector{held: held}))
	var out schema.Replica
	a := n.adminGet("/replica/b/" + kv.EscapeName(hostileName) + "?values=true")
	if err := json.Unmarshal([]byte(a.body), &out); err != nil || out.Record != nil || out.Quarantine == nil {
		t.Fatalf("%v: %d %s", err, a.status, a.body)
	}
	if v := out.Quarantine.Siblings[2].Value; v == nil || string(*v) != "12345" {
		t.Errorf("%s", a.body)
	}
}
