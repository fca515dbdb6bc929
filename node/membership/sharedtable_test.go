package membership_test

import (
	"errors"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/node/membership"
	"github.com/starling-kv/starling/node/membership/membershiptest"
)

// A stored change to the table must survive a restart. If the disk write fails, the change must still take
// effect in memory without being reported as durable, and the next successful write must store it.
func TestSharedTableSurvivesRestart(t *testing.T) {
	disk := new(membershiptest.Disk)
	b := openBuckets(t, disk)
	create := func(name string) error {
		return b.Change(func(now bucket.Table) (bucket.Table, error) {
			return now.Put(name, bucket.Change{}, 1, time.UnixMilli(1))
		})
	}
	if err := create("carts"); err != nil {
		t.Fatal(err)
	}
	disk.Fail(membershiptest.DuringView)
	if err := create("lost"); !errors.Is(err, membershiptest.ErrFault) || len(b.Durable().Names()) != 1 || len(b.Current().Names()) != 2 {
		t.Errorf("%v: durable %v, current %v", err, b.Durable().Names(), b.Current().Names())
	}
	disk.Fail(membershiptest.None)
	if err := b.Learn(b.Current()); err != nil || len(openBuckets(t, disk).Durable().Names()) != 2 {
		t.Errorf("the change was not stored after the disk recovered: %v", err)
	}
}

func openBuckets(t *testing.T, disk *membershiptest.Disk) *membership.SharedTable[bucket.Table] {
	t.Helper()
	b, err := membership.OpenSharedTable("the properties of buckets", disk, bucket.Decode, func(t bucket.Table) bucket.Table { return t })
	if err != nil {
		t.Fatal(err)
	}
	return b
}
