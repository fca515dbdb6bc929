package main

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/backup"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// source returns the cluster as the backup commands see it.
func (c *undeleteCluster) source() *savedCluster {
	s, _, err := reach{Endpoint: []nodeURL{nodeURL("http://" + c.configs[0].Listen)}}.saved(c.t.Context(), &world{now: time.Now})
	c.check(err)
	return s
}

// readRecords reads all records that the looks describe.
func (c *undeleteCluster) readRecords(s *savedCluster, looks []backup.Look) (records []backup.Record, err error) {
	err = s.Read(c.t.Context(), backup.NewUpdate(backup.Index{}, 2, looks).Wants, func(sent backup.Record) error {
		r, err := backup.NewReader(bytes.NewReader(sent.Raw)).Next()
		records = append(records, r)
		return err
	})
	return records, err
}

// The group is larger than one response, and its values are stored apart from their records.
func TestBackupReadsOneMoment(t *testing.T) {
	c := startUndeleteCluster(t, node.RepairOptions{})
	const keys = 10
	write := func(letter string, count int) {
		for i := range count {
			c.check(c.redis[1].Set(t.Context(), fmt.Sprint("k", i), strings.Repeat(letter, portion/(keys-2)), 0).Err())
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
	if old != keys || len(s.unsettled) > 0 {
		t.Errorf("read %d of %d keys; unsettled partitions: %v", old, keys, s.unsettled)
	}
	release()
	if _, err := c.readRecords(s, looks); err == nil {
		t.Error("the snapshot was not released")
	}
}

// The records get epochs far above those of the cluster, as the backup of another cluster may have them.
func TestRestoreKeepsNewerDataOfLowerEpochs(t *testing.T) {
	c := startUndeleteCluster(t, node.RepairOptions{})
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
		raw, err := backup.AppendRecord(nil, key, s.partition(key), r, [][]byte{[]byte("old")})
		c.check(err)
		foreign = append(foreign, backup.Record{Key: key, Partition: s.partition(key), Record: r, Raw: raw})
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
	s.from(&backup.Manifest{Parts: make([]backup.Part, 2)}, false)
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
