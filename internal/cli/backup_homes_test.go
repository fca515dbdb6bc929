package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// source returns the cluster as the backup commands see it.
func (c *backupCluster) source() *Cluster {
	s, _, err := Connect(c.t.Context(), ClusterFlags{Endpoint: []NodeURL{NodeURL("http://" + c.configs[0].Listen)}}, &Env{Now: time.Now})
	c.check(err)
	return s
}

// readRecords reads all records that the looks describe.
func (c *backupCluster) readRecords(s *Cluster, looks []backup.Look) (records []backup.Record, err error) {
	err = s.Read(c.t.Context(), backup.NewUpdate(backup.Index{}, 2, looks).Wants, func(sent backup.Record) error {
		r, err := backup.NewReader(bytes.NewReader(sent.Raw)).Next()
		records = append(records, r)
		return err
	})
	return records, err
}

// The group is larger than one response, and its values are stored apart from their records.
func TestBackupReadsSnapshot(t *testing.T) {
	c := startBackupCluster(t, node.RepairOptions{})
	const keys = 10
	write := func(letter string, count int) {
		for i := range count {
			c.check(c.redis[1].Set(t.Context(), fmt.Sprint("k", i), strings.Repeat(letter, readChunkBytes/(keys-2)), 0).Err())
		}
	}
	write("a", keys)
	s := c.source()
	looks, release, err := s.Snapshot(t.Context(), 0, 1)
	c.check(err)
	write("b", keys+1)
	records, err := c.readRecords(s, looks)
	c.check(err)
	old := 0
	for _, r := range records {
		switch {
		case !strings.HasPrefix(r.Key.Name, "k"):
		case len(r.Blobs) == 1 && r.Blobs[0].Data[0] == 'a':
			old++
		default:
			t.Errorf("%v is newer than the snapshot", r.Key)
		}
	}
	if unsettled := slices.ContainsFunc(looks, func(l backup.Look) bool { return l.Unsettled }); old != keys || unsettled {
		t.Errorf("read %d of %d keys; unsettled partitions: %v", old, keys, unsettled)
	}
	release()
	if _, err := c.readRecords(s, looks); err == nil {
		t.Error("the snapshot was not released")
	}
}

// The records get epochs far above those of the cluster, as the backup of another cluster may have them.
func TestRestoreKeepsNewerDataOfLowerEpochs(t *testing.T) {
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "k", "old")
	s := c.source()
	looks, err := s.Look(t.Context(), 0, 1)
	c.check(err)
	records, err := c.readRecords(s, looks)
	c.check(err)
	c.do("SET", "k", "new")

	const epoch = 1000 << 32
	var foreign []backup.Record
	add := func(key kv.Key, r kv.Record) {
		raw, err := backup.AppendRecord(nil, key, s.PartitionOf(key), r, [][]byte{[]byte("old")})
		c.check(err)
		foreign = append(foreign, backup.Record{Key: key, Partition: s.PartitionOf(key), Record: r, Raw: raw})
	}
	for _, r := range records {
		if r.Key.Name != "k" {
			continue
		}
		saved := r.Record.Reissued(epoch, 1)
		if add(r.Key, saved); r.Key.Log() != r.Key {
			log := kv.Record{NMax: saved.NMax}.Reissued(epoch, 2)
			log.Home.Due = []kv.Due{{Name: "k", Record: kv.AppendRecord(nil, saved)}}
			add(r.Key.Log(), log)
		}
	}
	s.SetRestoreSource(&backup.Manifest{Parts: make([]backup.Part, 2)}, false)
	got, err := s.Restore(t.Context(), foreign)
	if c.check(err); len(got.Changed) != len(c.redis) || len(got.Failed) > 0 {
		t.Errorf("the restore reports %+v, want %d changed keys", got, len(c.redis))
	}
	for i, r := range c.redis {
		if value, err := r.Do(t.Context(), "GETSET", "k", "newest").Text(); err != nil || value != "new" {
			t.Errorf("database %d has %q, %v after the restore", i, value, err)
		}
	}
}

// The node's first snapshot is unsettled, and its second is not.
func TestBackupRetriesUnsettledSnapshot(t *testing.T) {
	for name, c := range map[string]struct {
		first   schema.PartitionLookJSON
		retried bool
	}{
		"another node is the home":    {schema.PartitionLookJSON{}, true},
		"the node is cut off":         {schema.PartitionLookJSON{NoQuorum: true, Away: []string{"n2", "n3"}}, true},
		"the other replicas are down": {schema.PartitionLookJSON{NoQuorum: true, Away: []string{"n3", "n4"}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			var taken, released atomic.Uint64
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/backup/release" {
					released.Add(1)
					_, _ = w.Write([]byte("{}"))
					return
				}
				look := c.first
				if look.Unsettled = taken.Add(1) == 1; !look.Unsettled {
					look = schema.PartitionLookJSON{}
				}
				look.Snapshot, look.Tree = taken.Load(), merkle.AppendTree(nil, new(merkle.Tree))
				_ = json.NewEncoder(w).Encode(schema.LookJSON{Hashes: merkle.HashVersion, Partitions: []schema.PartitionLookJSON{look}})
			}))
			defer server.Close()
			s := newTestCluster([]string{"n1", "n2", "n3"}, server.URL, "n1", "n2")
			s.unsettled = make(map[int]bool)
			looks, release, err := s.Snapshot(t.Context(), 0, 0)
			if err != nil {
				t.Fatal(err)
			}
			release()
			var warning strings.Builder
			s.warnAboutUnsettled(&warning)
			if (looks[0].Snapshot == 2) != c.retried || (warning.Len() == 0) != c.retried || released.Load() != taken.Load() {
				t.Errorf("snapshot %d is read, %d of %d are released, and the warning is %q",
					looks[0].Snapshot, released.Load(), taken.Load(), warning.String())
			}
		})
	}
}

func TestBackupWarnsWithoutQuorum(t *testing.T) {
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "k", "v")
	for stopped, warns := range []bool{false, true} {
		c.check(c.nodes[2-stopped].Close())
		r := starling(t, "", "backup", "create", c.repository)
		if r.code != 0 || strings.Contains(r.err, "could not be read at one moment") != warns {
			t.Errorf("with %d of 3 nodes stopped: %+v", stopped+1, r)
		}
	}
}

// A home that dies right after a commit leaves a write that exists only in the log record. Its value is too large for the list there.
func TestBackupHasPendingWrites(t *testing.T) {
	c := startBackupCluster(t, node.RepairOptions{})
	c.do("SET", "other", "v")
	s := c.source()
	looks, err := s.Look(t.Context(), 0, 1)
	c.check(err)
	records, err := c.readRecords(s, looks)
	c.check(err)
	other := records[slices.IndexFunc(records, func(r backup.Record) bool { return kv.IsOneGroup(r.Key.Bucket) && r.Key.Name == "other" })]

	key, value := kv.Key{Bucket: "redis-9" + kv.GroupAll, Name: "k"}, bytes.Repeat([]byte("x"), 2<<20)
	data := other.Record
	data.Live = slices.Clone(data.Live)
	data.Live[0].Value.Inline, data.Live[0].Value.External = nil, true
	data.Live[0].Value.Length, data.Live[0].Value.Checksum = uint64(len(value)), kv.Checksum(value)
	write := kv.PendingWrite{Key: key, Record: data, Encoded: kv.AppendRecord(nil, data)}
	write.Blobs = []kv.Blob{{Dot: data.Live[0].Dot, Data: value}}
	by := kv.Author{N: data.NMax, Stamp: data.Live[0].Value.Stamp, Session: 1, Mint: func() vclock.Actor { return data.Live[0].Dot.Actor }}
	log, _ := kv.Record{NMax: data.NMax}.Reissued(data.Home.Number, data.Home.Step).WithPending(key.Log(), []kv.PendingWrite{write}, by)
	raw, err := backup.AppendRecord(nil, key.Log(), s.PartitionOf(key), log, [][]byte{value})
	c.check(err)
	s.SetRestoreSource(&backup.Manifest{Parts: make([]backup.Part, 2)}, false)
	got, err := s.Restore(t.Context(), []backup.Record{{Key: key.Log(), Partition: s.PartitionOf(key), Record: log, Raw: raw}})
	if c.check(err); len(got.Failed) > 0 {
		t.Fatalf("%+v", got)
	}

	starling(t, "", "backup", "create", c.repository)
	if r := starling(t, "", "backup", "get", c.repository, key.Bucket+"/k"); r.out != string(value) {
		t.Errorf("backup get prints %d bytes: %s", len(r.out), r.err)
	}
	original := redis.NewClient(&redis.Options{Addr: c.configs[0].Redis.Listen, DB: 9, ReadTimeout: time.Minute})
	defer original.Close()
	if n, err := original.Del(t.Context(), "k").Result(); n != 1 {
		t.Fatalf("DEL returns %d and %v", n, err)
	}
	r := starling(t, "", "backup", "restore", "--deleted", c.repository)
	if got, err := original.Get(t.Context(), "k").Bytes(); !bytes.Equal(got, value) {
		t.Errorf("GET returns %d bytes and %v after the restore of deleted keys %+v", len(got), err, r)
	}

	restored := startBackupCluster(t, node.RepairOptions{})
	r = starling(t, "", "backup", "restore", c.repository)
	reader := redis.NewClient(&redis.Options{Addr: restored.configs[0].Redis.Listen, DB: 9, ReadTimeout: time.Minute})
	defer reader.Close()
	if got, err := reader.Get(t.Context(), "k").Bytes(); !bytes.Equal(got, value) {
		t.Errorf("GET returns %d bytes and %v after the restore %+v", len(got), err, r)
	}
}
