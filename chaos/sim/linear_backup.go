package sim

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/api/admin"
)

// linearBackup is a backup of the partition that holds all test objects. To verify the backup, the test
// restores it into a new cluster and reads every object there. The linearizability checker treats each result
// as a read in the original cluster, lasting from the start to the end of the backup.
type linearBackup struct {
	begin, end time.Duration
	records    []admin.BackupRecord
}

// playBackup takes two backups while clients write. The first is from the replica that orders writes, without
// faults. The second is from any replica, with faults.
func (r *linearRun) playBackup() {
	for range 2 {
		o := r.addRandomObject(ungroupedDB, taggedDB, wholeDB)
		if register, ok := o.Workload.(linear.Register); ok { // drop the TTLs, which might expire before the restore
			o.Workload = linear.Register{Counter: register.Counter}
		}
		r.runWrite(o, r.owners[0])
	}
	r.startClients(3, 10, 30*time.Millisecond, r.objects...)
	r.wait(r.between(0, 30*time.Millisecond))
	if err := r.takeBackup(r.owners[0]); err != nil {
		r.violatef("backup", "the backup failed: %v", err)
	}
	r.waitForClients()

	source := pickOne(r.rng, r.owners...)
	r.startClients(3, 10, 30*time.Millisecond, r.objects...)
	r.wait(r.between(0, 30*time.Millisecond))
	switch r.rng.IntN(3) {
	case 0: // the replica to be backed up misses writes, and repair then delivers only some of them
		r.startFault(plan.Isolate, source, nil, healTimeout)
		r.waitForClients()
		for range r.rng.IntN(3) {
			r.repairOne(r.pickOther(source), source)
		}
		r.waitForRepairs()
	case 1: // the replica that orders writes fails, and the backup starts before failover
		r.startFault(pickOne(r.rng, plan.Kill, plan.Isolate), r.owners[0], nil, healTimeout)
		source = r.owners[1]
	}
	if err := r.takeBackup(source); err != nil { // not a violation: the backup command would retry
		r.logEventf("no backup at %s: %v", source.name, err)
	}
}

var errUnsettled = errors.New("the snapshot is not settled")

// takeBackup makes the same calls to a replica as the backup command. It stores each record slowly, so that
// writes overlap the backup.
func (r *linearRun) takeBackup(m *machine) error {
	source, delay := m.process.Backups(), r.between(time.Millisecond, 10*time.Millisecond)
	b := &linearBackup{begin: r.sched.Now()}
	store := func(sent []byte) error {
		time.Sleep(delay)
		framed, err := backup.NewReader(bytes.NewReader(sent)).NextSent()
		if err != nil {
			return err
		}
		record, err := backup.NewReader(bytes.NewReader(framed.Raw)).Next()
		b.records = append(b.records, admin.BackupRecord{Key: record.Key, Record: record.Record, Blobs: record.Blobs})
		return err
	}
	err := r.runRequest("backup", func(ctx context.Context) error {
		looks, err := source.Snapshot(ctx, []uint16{r.partition})
		if err != nil {
			return err
		}
		defer source.Release(looks[0].Snapshot)
		if looks[0].Unsettled {
			return errUnsettled
		}
		return source.Read(ctx, backup.NewChangeWant(new(merkle.Tree), &looks[0]).Want, store)
	})
	if err == nil {
		b.end = r.sched.Now()
		r.backups = append(r.backups, b)
	}
	return err
}

// auditBackups restores each backup into a new cluster, reads every object there, and adds these reads to the
// objects' histories.
func (r *linearRun) auditBackups() {
	for i, b := range r.backups {
		fresh := newLinearRun(random.Mix(r.plan.Seed, uint64(i)), LinearConfig{NoFaults: true}, 3)
		fresh.databases = r.databases
		fresh.start()
		for _, o := range r.objects {
			fresh.putBucket(o.database, true)
		}
		if err := fresh.restoreBackup(b); err != nil {
			r.violatef("backup", "the restore failed: %v", err)
		}
		for _, o := range r.objects {
			audit := fresh.runCommand(&object{database: o.database}, fresh.owners[0], o.Audit())
			// Record the read as if it had run in the original cluster during the backup. Mark it as
			// successful even if the reply is an error, so that the checker reports the error as a wrong
			// value. Mark it as weak, because a backup may contain a write that has not been acknowledged
			// yet.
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
		for _, fate := range target.Restore(ctx, b.records, admin.RestoreMode{}) {
			if fate.Status == admin.RestoreFailed {
				return fate.Err
			}
		}
		return nil
	})
}
