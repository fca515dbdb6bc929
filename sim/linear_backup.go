package sim

import (
	"bytes"
	"context"
	"time"

	"github.com/starling-kv/starling/backup"
	"github.com/starling-kv/starling/internal/linear"
	"github.com/starling-kv/starling/node/api"
)

// linearBackup is a backup of the run's partition. It counts as a read of every object, which lasts as long as
// the backup took. The reply is what an audit finds after the backup has been restored into a new cluster.
type linearBackup struct {
	begin, end time.Duration
	records    []api.Late
}

// playBackup takes backups while clients write, without faults.
func (r *linearRun) playBackup() {
	for range 2 {
		r.write(r.addRandomObject(ungroupedDB, taggedDB, wholeDB), r.owners[0])
	}
	for range 2 {
		r.startClients(3, 10, 30*time.Millisecond, r.objects...)
		r.wait(r.between(0, 30*time.Millisecond))
		r.takeBackup()
		r.waitForClients()
	}
}

// takeBackup makes the calls of the backup command at the first owner, and stores each record slowly.
func (r *linearRun) takeBackup() {
	source, delay := r.owners[0].process.Backups(), r.between(time.Millisecond, 10*time.Millisecond)
	b := &linearBackup{begin: r.gate.now()}
	store := func(sent []byte) error {
		time.Sleep(delay)
		framed, err := backup.NewReader(bytes.NewReader(sent)).NextSent()
		if err != nil {
			return err
		}
		record, err := backup.NewReader(bytes.NewReader(framed.Raw)).Next()
		b.records = append(b.records, api.Late{Key: record.Key, Record: record.Record, Blobs: record.Blobs})
		return err
	}
	err := r.runRequest("backup", func(ctx context.Context) error {
		looks, err := source.Snapshot(ctx, []uint16{r.partition})
		if err != nil {
			return err
		}
		defer source.Release(looks[0].Snapshot)
		for _, want := range backup.NewUpdate(backup.Index{}, partitions, looks).Wants {
			if err := source.Read(ctx, want, store); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		r.violatef("backup", "the backup failed: %v", err)
		return
	}
	b.end = r.gate.now()
	r.backups = append(r.backups, b)
}

// auditBackups restores each backup into a cluster of its own, and adds what that holds to the objects' histories.
func (r *linearRun) auditBackups() {
	for i, b := range r.backups {
		fresh := newLinearRun(mix(r.plan.Seed, uint64(i)), LinearConfig{NoFaults: true}, 3)
		fresh.databases = r.databases
		fresh.begin()
		for _, o := range r.objects {
			fresh.putBucket(o.database, true)
		}
		if err := fresh.restoreBackup(b); err != nil {
			r.violatef("backup", "the restore failed: %v", err)
		}
		for _, o := range r.objects {
			audit := fresh.call(&object{database: o.database}, fresh.owners[0], o.Audit())
			// Any reply counts, so that the model rejects an error. A backup may have a write that is not acknowledged yet.
			audit.Begin, audit.End, audit.Outcome, audit.Weak = b.begin, b.end, linear.OK, true
			audit.Label = "backup, restored and read by " + audit.Label
			o.history = append(o.history, audit)
		}
		fresh.stop()
	}
}

func (r *linearRun) restoreBackup(b *linearBackup) error {
	if len(b.records) == 0 {
		return nil
	}
	target := r.ownersOf(b.records[0].Key, 1)[0].process.Backups()
	return r.runRequest("restore", func(ctx context.Context) error {
		for _, fate := range target.Restore(ctx, b.records, false) {
			if fate.What == api.LateFailed {
				return fate.Err
			}
		}
		return nil
	})
}
