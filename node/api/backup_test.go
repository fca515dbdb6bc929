package api

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// restoreRecorder implements [admin.Backups] and records the calls of a restore.
type restoreRecorder struct {
	fakeBackups

	records []admin.BackupRecord
	over    []bool
}

func (b *restoreRecorder) ReportRestore(over bool) error {
	b.over = append(b.over, over)
	return nil
}

func (b *restoreRecorder) Restore(_ context.Context, records []admin.BackupRecord, _ admin.RestoreMode) []admin.RestoreOutcome {
	b.records = records
	if len(records) == 0 {
		return nil
	}
	return []admin.RestoreOutcome{
		{Status: admin.RestoreMerged}, {Status: admin.RestorePresent}, {Status: admin.RestoreDeleted}, {Err: errors.New("no room")},
	}
}

func TestRestoreRecords(t *testing.T) {
	b := &restoreRecorder{}
	n := startServer(t, new(fakeKV), func(o *Options) { o.Backups = b })
	r, _ := kv.Record{}.Put(kv.Sibling{Kind: kv.KindValue, N: 3, Length: 1, Checksum: kv.Checksum([]byte("x")), Inline: []byte("x")},
		nil, 1, func() vclock.Actor { return 7 }, time.Time{})
	body := []byte(`{"reap": {"5": 9}, "deletes": {"b": 2}}` + "\n")
	for i, name := range []string{"restored", "there", "deleted", "failed"} {
		var err error
		if body, err = backup.AppendRecord(body, kv.Key{Bucket: "b", Name: name}.Of(kv.ItemSet, "i"), 4+i, r, [][]byte{[]byte("x")}); err != nil {
			t.Fatal(err)
		}
	}
	a := do(t, n.admin, "PUT", "/backup/records", string(body))
	want := `{"restored":1,"there":1,"deleted":[{"bucket":"b","key":"deleted","item_kind":"set","item":"i"}],` +
		`"failed":[{"bucket":"b","key":"failed","item_kind":"set","item":"i","error":"no room"}],"expired":0,"changed":[]}`
	if a.status != 200 || strings.TrimSpace(a.body) != want {
		t.Errorf("%d %s, want %s", a.status, a.body, want)
	}
	if len(b.records) != 4 || b.records[0].Reap != 0 || b.records[1].Reap != 9 || b.records[1].Deletes != 2 ||
		b.records[1].Record.Hash() != r.Hash() {
		t.Errorf("restored %+v", b.records)
	}
	if a := do(t, n.admin, "PUT", "/backup/records", string(body[:len(body)-1])); a.status != 400 {
		t.Errorf("a truncated body: %d %s", a.status, a.body)
	}
	_, records, _ := strings.Cut(string(body), "\n")
	for _, batches := range []string{`{"count": 0}`, `{"count": 5}`, `{"count": 1}`, `{"count": 4}`} {
		if a := do(t, n.admin, "PUT", "/backup/records", `{"undelete": [`+batches+"]}\n"+records); a.status != 400 {
			t.Errorf("four keys in the batches %s: %d %s", batches, a.status, a.body)
		}
	}
	// Neither a rejected request nor a dry run may pause garbage collection.
	for query, status := range map[string]int{"dry_run=true": 200, "dry_run=maybe": 400, "into=": 400, "into=a%20b": 400} {
		if a := do(t, n.admin, "PUT", "/backup/records?"+query, "{}"); a.status != status {
			t.Errorf("%s: %d %s", query, a.status, a.body)
		}
	}
	if a := do(t, n.admin, "PUT", "/backup/records", `{"over": true}`); a.status != 200 || !slices.Equal(b.over, []bool{false, true}) {
		t.Errorf("%d %s, over: %v", a.status, a.body, b.over)
	}
}

func TestRecordBackup(t *testing.T) {
	b := &fakeBackups{}
	n := startServer(t, new(fakeKV), func(o *Options) { o.Backups = b })
	for _, bad := range []string{"", "{}", `{"time": "yesterday"}`, `{"times": 1}`} {
		if a := do(t, n.admin, "PUT", "/backup/made", bad); a.status != 400 || !strings.Contains(a.body, "2026-12-20T03:00:00Z") {
			t.Errorf("%q: %d %s", bad, a.status, a.body)
		}
	}
	if a := do(t, n.admin, "PUT", "/backup/made", madeBody); a.status != 200 {
		t.Errorf("%d %s", a.status, a.body)
	}
	if want := []schema.BackupInfo{{Time: time.Date(2026, 12, 20, 3, 0, 0, 0, time.UTC), Complete: true}}; !slices.Equal(b.made, want) {
		t.Errorf("recorded backups: %+v", b.made)
	}
}
