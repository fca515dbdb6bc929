package quarantine

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Reason says why a record is in quarantine still.
type Reason string

// The reasons.
const (
	// Waits: the partition is not merged from all other owners yet; then the
	// record is judged.
	Waits Reason = "waits"
	// MaybeDeleted: nobody else has it, and deletes were reaped since: it may be a
	// write that only this disk had, or one that was deleted.
	MaybeDeleted Reason = "maybe_deleted"
	// NotOwner: this node does not own it, so that it would be served by nobody here.
	NotOwner Reason = "not_owner"
)

// Entry is a record in quarantine.
type Entry struct {
	kv.Slot

	Record kv.Record
	Since  time.Time // zero: unknown
	Why    Reason
}

// errPageFull ends a scan.
var errPageFull = errors.New("the page is full")

// List returns up to limit of the records in quarantine that come after a slot,
// from the first if it is zero, and whether there are more.
func (q *Quarantine) List(ctx context.Context, after kv.Slot, limit int) (page []Entry, more bool, err error) {
	err = q.Records.ScanAfter(after, func(slot kv.Slot, r kv.Record) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		if len(page) == limit {
			return errPageFull
		}
		e, err := q.entry(slot, r)
		if err == nil {
			page = append(page, e)
		}
		return err
	})
	if errors.Is(err, errPageFull) {
		return page, true, nil
	}
	return page, false, err
}

func (q *Quarantine) entry(slot kv.Slot, r kv.Record) (Entry, error) {
	e := Entry{Slot: slot, Record: r}
	noted, _, err := noteOf(q.Facts, slot.Partition)
	if err != nil {
		return e, err
	}
	present, err := q.Records.Get(kv.Slot{Partition: slot.Partition, Key: slot.Key})
	if err != nil {
		return e, err
	}
	e.Since, e.Why = noted.since, q.reason(slot, r, present, noted.number)
	return e, nil
}

// reason says why a record is in quarantine still, beside the present one of its
// key and with the reap number of the partition when it was put away.
func (q *Quarantine) reason(slot kv.Slot, quarantined, present kv.Record, then uint64) Reason {
	missing, _ := q.missing(slot.Partition)
	now := q.Records.Number(slot.Partition)
	switch {
	case !q.owns(slot.Partition):
		return NotOwner
	case len(missing) > 0 || q.judge(slot.Partition, slot.Key, quarantined, present, then, now) != Keep:
		return Waits
	case then != now:
		return MaybeDeleted
	}
	return NotOwner
}
