package node

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/admin"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

func putValue(t *testing.T, n *Node, path, value string) {
	t.Helper()
	if res := doRequest(t, http.MethodPut, n.ClientURL()+"/v1/kv/"+path, nil, strings.NewReader(value)); res.status != http.StatusNoContent {
		t.Fatalf("put %s: %d %s", path, res.status, res.body)
	}
}

// A large value is stored outside its record, and may be overwritten after a backup has read the record. The
// backup then contains the new value.
func TestBackupWhileValuesAreReplaced(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	keys := make(map[int][]string) // key names by partition
	for i := range 200 {
		name := fmt.Sprint("k", i)
		p := n.PartitionOf(kv.Key{Bucket: "b", Name: name})
		keys[int(p)] = append(keys[int(p)], name)
	}
	want := backup.Want{Leaves: make([]uint8, merkle.Leaves)}
	for i := range want.Leaves {
		want.Leaves[i] = uint8(i)
	}
	for p, some := range keys {
		if len(some) > len(keys[want.Partition]) {
			want.Partition = p
		}
	}
	write := func(value string) {
		for _, name := range keys[want.Partition] {
			putValue(t, n, "b/"+name+"?n=1&overwrite=true", strings.Repeat(value, 3*kv.InlineLimit))
		}
	}
	write("a")
	var sent []byte
	err := n.Backups().Read(t.Context(), want, func(record []byte) error {
		if sent == nil {
			write("b")
		}
		sent = append(sent, record...)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	records := backup.NewReader(bytes.NewReader(sent))
	for i := range keys[want.Partition] {
		result, err := records.NextSent()
		if err != nil {
			t.Fatalf("record %d: %v", i, err)
		}
		r, err := backup.NewReader(bytes.NewReader(result.Raw)).Next()
		if err != nil || r.Digest != result.Digest || len(r.Blobs) != 1 || i > 0 && r.Blobs[0].Data[0] != 'b' {
			t.Errorf("record %d, %v: %v, %d values", i, r.Key, err, len(r.Blobs))
		}
	}
}

// In a last-write-wins bucket, restoring deleted keys brings back a missing key, but keeps a value that was
// written after the backup.
func TestUndeleteKeepsNewerValues(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	if _, err := n.BucketAdmin().Put(t.Context(), "latest", bucket.Change{Policy: bucket.LWW}); err != nil {
		t.Fatal(err)
	}
	old := func(name string) admin.BackupRecord {
		value := []byte("old")
		s := kv.Sibling{Kind: kv.KindValue, N: 1, Stamp: 1, Length: 3, Checksum: kv.Checksum(value), Inline: value}
		r, _ := kv.Record{}.Put(s, nil, 1, func() vclock.Actor { return 7 }, time.Time{})
		r.Mine = kv.Mine{}
		// Make the backup look as if tombstones had been garbage-collected since it was made. Reap counts the
		// collections before the backup, and any count other than the node's own has that effect.
		return admin.BackupRecord{Key: kv.Key{Bucket: "latest", Name: name}, Record: r, Reap: 99, Batch: &backup.KeyBatch{Count: 1, Kinds: 1}}
	}
	putValue(t, n, "latest/there?n=1", "new")
	fates := n.Backups().Restore(t.Context(), []admin.BackupRecord{old("there"), old("gone")}, admin.RestoreMode{Deleted: true})
	if fates[0].Status != admin.RestoreSuperseded || fates[1].Status != admin.RestoreMerged {
		t.Errorf("%+v", fates)
	}
	for name, want := range map[string]string{"there": "new", "gone": "old"} {
		if res := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/latest/"+name+"?n=1", nil, nil); res.body != want {
			t.Errorf("%s: %d %s, want %s", name, res.status, res.body, want)
		}
	}
}

// Restoring deleted keys does not bring back a value that has expired.
func TestUndeleteSkipsExpiredValues(t *testing.T) {
	t.Parallel()
	n := startCluster(t, 1)[0]
	value := []byte("old")
	s := kv.Sibling{Kind: kv.KindValue, N: 1, Stamp: kv.Instant(1000), Length: 3, Checksum: kv.Checksum(value), Inline: value}
	mint := func() vclock.Actor { return 7 }
	r, _ := kv.Record{}.Put(s, nil, 1, mint, time.Time{})
	r, _ = r.Expire(5000, kv.Author{N: 1, Stamp: kv.Instant(2000), Session: 1, Mint: mint})
	r.Mine = kv.Mine{}
	lag := admin.BackupRecord{Key: kv.Key{Bucket: "b", Name: "k"}, Record: r, Reap: 99, Batch: &backup.KeyBatch{Count: 1, Kinds: 1}}
	fates := n.Backups().Restore(t.Context(), []admin.BackupRecord{lag}, admin.RestoreMode{Deleted: true})
	if fates[0].Status != admin.RestoreExpired {
		t.Errorf("%+v", fates)
	}
	if res := doRequest(t, http.MethodGet, n.ClientURL()+"/v1/kv/b/k?n=1", nil, nil); res.status != http.StatusNotFound {
		t.Errorf("%d %s", res.status, res.body)
	}
}

// A node remembers the times of the last two backups across a restart. A backup dated in the future is
// recorded with the current time, so that later backups still count as newer.
func TestLastBackupIsKept(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t, 0, 1, nil)
	n := startNode(t, cfg)
	waitReady(t, n)
	if last, err := n.LastBackup(); last != nil || err != nil {
		t.Errorf("before the first backup: %+v, %v", last, err)
	}
	first := time.Now().Add(-24 * time.Hour).UTC()
	for _, made := range []schema.BackupInfo{
		{Time: first, Complete: true}, {Time: first.Add(-time.Hour)}, {Time: time.Now().AddDate(1, 0, 0)},
	} {
		if err := n.Backups().RecordBackup(made); err != nil {
			t.Fatal(err)
		}
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	n = startNode(t, cfg)
	last, err := n.LastBackup()
	if err != nil || last == nil || last.Previous == nil {
		t.Fatalf("after a restart: %+v, %v", last, err)
	}
	if last.Complete || time.Since(last.Time).Abs() > time.Minute || !last.Previous.Equal(first) {
		t.Errorf("after a restart: %+v, %v", last, err)
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
}

// A node that comes after a linearizable bucket's replicas in the preference list has none of the bucket's keys, even
// if it reaches all other nodes. Its snapshot must not count as complete.
func TestSnapshotBeyondReplicasHasNoQuorum(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2)
	putBucket := doRequest(t, http.MethodPut, nodes[0].ClientURL()+"/v1/buckets/jobs", nil,
		strings.NewReader(`{"policy": "lww", "home": true, "n": 1}`))
	if putBucket.status/100 != 2 {
		t.Fatalf("%d %s", putBucket.status, putBucket.body)
	}
	for _, n := range nodes {
		summaries, err := n.Backups().Snapshot(t.Context(), []uint16{0})
		if err != nil {
			t.Fatal(err)
		}
		s := summaries[0]
		n.Backups().Release(s.Snapshot)
		if beyond := len(s.Preceding) > 0; s.NoQuorum != beyond || s.Unsettled != beyond || s.NoQuorumN.Has(1) != beyond {
			t.Errorf("after the replicas %v, NoQuorum is %v for %v, and Unsettled is %v", s.Preceding, s.NoQuorum, s.NoQuorumN.All(), s.Unsettled)
		}
	}
}
