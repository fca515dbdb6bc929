package totals

import (
	"maps"
	"math"
	"slices"

	"github.com/starling-kv/starling/node/api/schema"
)

// amount is the size of some keys, or a change of that size. The sum of expiries may overflow, which differences cancel.
type amount struct {
	keys, bytes int64
	expiring    int64 // keys that have an expiry
	expiries    int64 // the sum of those expiries, in Unix milliseconds
}

func (a amount) plus(b amount) amount {
	return amount{a.keys + b.keys, a.bytes + b.bytes, a.expiring + b.expiring, a.expiries + b.expiries}
}

func (a amount) times(n int64) amount {
	return amount{a.keys * n, a.bytes * n, a.expiring * n, a.expiries * n}
}

// scheduledChange is the amount by which a partition will change in one second, because keys or values expire.
type scheduledChange struct {
	partition uint16
	by        amount
}

const never = math.MaxInt64

// A ledger holds the size of one bucket in each partition, and the schedule of its future changes. Times are Unix seconds.
type ledger struct {
	now        int64
	partitions map[uint16]amount
	schedule   map[int64][]scheduledChange
	scheduled  int   // the number of changes in schedule
	horizon    int64 // schedule omits the changes from this time on
	renewAt    int64 // when a new count must begin: before the horizon, or because changes were missed
	isInexact  bool  // a change may have been missed, a key was unreadable, or the sizes come from a sample
}

func newLedger(now int64) *ledger {
	return &ledger{
		now: now, partitions: make(map[uint16]amount), schedule: make(map[int64][]scheduledChange), horizon: never, renewAt: never,
	}
}

// addKey adds n copies of a key with all its future changes. A negative n subtracts them.
func (l *ledger) addKey(partition uint16, k keyState, n int64) {
	var previous amount
	for i := range k.phases {
		size := k.measurePhase(i).times(n)
		l.addChange(partition, k.phases[i].from, size.plus(previous.times(-1)))
		previous = size
	}
}

func (l *ledger) addChange(partition uint16, at int64, by amount) {
	switch {
	case by == amount{} || at >= l.horizon && at > l.now:
	case at > l.now:
		l.scheduleChange(partition, at, by)
	default:
		if l.partitions[partition] = l.partitions[partition].plus(by); l.partitions[partition] == (amount{}) {
			delete(l.partitions, partition)
		}
	}
}

func (l *ledger) scheduleChange(partition uint16, at int64, by amount) {
	changes := l.schedule[at]
	i := slices.IndexFunc(changes, func(c scheduledChange) bool { return c.partition == partition })
	if i < 0 {
		i, changes = len(changes), append(changes, scheduledChange{partition: partition})
		l.scheduled++
	}
	if changes[i].by = changes[i].by.plus(by); changes[i].by == (amount{}) {
		changes = slices.Delete(changes, i, i+1)
		l.scheduled--
	}
	if l.schedule[at] = changes; len(changes) == 0 {
		delete(l.schedule, at)
	}
}

// advanceTo applies the changes that are due by now.
func (l *ledger) advanceTo(now int64) {
	first := l.now + 1
	l.now = now
	if now-first < int64(len(l.schedule)) {
		for at := first; at <= now; at++ {
			l.applySecond(at)
		}
		return
	}
	for at := range l.schedule {
		if at <= now {
			l.applySecond(at)
		}
	}
}

func (l *ledger) applySecond(at int64) {
	for _, c := range l.schedule[at] {
		l.addChange(c.partition, at, c.by)
	}
	l.scheduled -= len(l.schedule[at])
	delete(l.schedule, at)
}

// shortenSchedule forgets the later half of the schedule, which must not be empty.
func (l *ledger) shortenSchedule() {
	times := slices.Sorted(maps.Keys(l.schedule))
	times = times[len(times)/2:]
	l.horizon, l.renewAt = times[0], min(l.renewAt, l.now+(times[0]-l.now)/4*3)
	for _, at := range times {
		l.scheduled -= len(l.schedule[at])
		delete(l.schedule, at)
	}
}

// sumPartitions returns the usage in the partitions for which assigned is true, and the sizes of those that are not empty.
func (l *ledger) sumPartitions(assigned []bool) (schema.Usage, schema.PartitionSizes) {
	var sum amount
	var sizes schema.PartitionSizes
	var debt int64
	for p, a := range l.partitions {
		if int(p) < len(assigned) && assigned[p] {
			if sum = sum.plus(a); a.bytes > 0 {
				sizes = append(sizes, schema.PartitionSize{Partition: p, Bytes: uint64(a.bytes)})
			} else {
				debt -= a.bytes
			}
		}
	}
	// Inexact totals can be negative in some partitions. Leaving those out would overstate the sum.
	for i := 0; i < len(sizes) && debt > 0; i++ {
		paid := min(debt, int64(sizes[i].Bytes))
		sizes[i].Bytes, debt = sizes[i].Bytes-uint64(paid), debt-paid
	}
	return schema.Usage{
		Keys: uint64(max(sum.keys, 0)), Bytes: uint64(max(sum.bytes, 0)), Exact: !l.isInexact && l.now < l.horizon,
		Expiring: uint64(max(sum.expiring, 0)), TotalTTL: uint64(max(sum.expiries-sum.expiring*l.now*1000, 0)) / 1000,
	}, sizes
}
