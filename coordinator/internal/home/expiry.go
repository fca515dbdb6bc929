package home

import (
	"context"
	"fmt"

	"github.com/starling-kv/starling/coordinator/internal/read"
	"github.com/starling-kv/starling/kv"
)

// A home may report a key as expired only after it has committed a log record for the key's group in its own term. Otherwise:
//
//  1. Garbage collection removes the log record of an idle group.
//  2. A home writes a PERSIST into a new log record, which reaches only its own disk.
//  3. The next home finds no log record to take over, and reports the key as expired.
//  4. The first home returns. Nothing outranks its log record, so the PERSIST is committed and the key comes back.
//
// One empty log record outranks all steps of earlier terms, so the cost does not depend on how many keys expire.

// errNoCommit says that a request has found an expired key, and that the home must first commit the group's log record.
var errNoCommit = fmt.Errorf("%w: a key has expired", errTakeOver)

// maxCommittedLogs bounds how many groups a term remembers as committed. A forgotten group is checked again.
const maxCommittedLogs = 256

// expiryCheck is the part of a [homeRequest] that decides whether its reply may rest on an expiry.
type expiryCheck struct {
	earliest    int64 // the earliest expiry among the keys that the request has read, or 0
	isProcedure bool
	isWaived    bool // full disks have prevented the commit
}

// noteExpiry records that the request has read the key with the given record.
func (hr *homeRequest) noteExpiry(own kv.Record) {
	c := &hr.rootRequest().expiry
	if end := own.ValueEnd(); end != 0 && (c.earliest == 0 || end < c.earliest) {
		c.earliest = end
	}
}

// checkExpiryFinal returns errNoCommit if the request may have seen an expiry that an earlier home's step can still undo.
// log is the group's log record, which must be absent or of this term.
func (hr *homeRequest) checkExpiryFinal(log kv.Record) error {
	if c := hr.expiry; c.earliest == 0 || c.isWaived || kv.Instant(c.earliest) > hr.sq.pool.Clock.Now() {
		return nil
	}
	// Unless the request has locked the whole group, the log record may come from another key's step that is still in flight.
	isCommitted := hr.key == hr.key.Log() && !log.Absent()
	if isCommitted || hr.term.hasCommitted(hr.key.Log()) {
		return nil
	}
	return errNoCommit
}

// commitLog ensures that this node has committed the group's log record in its current term. The request must hold no lock.
func (hr *homeRequest) commitLog(ctx context.Context) error {
	err := hr.sq.runAsHome(ctx, hr.pl, hr.key.Log(), true, func(group *homeRequest) error {
		log, err := group.readLocal(group.key)
		if err == nil && log.HomeNumber() != group.epoch {
			err = group.takeOver(ctx, log)
		}
		if err == nil {
			group.term.markCommitted(group.key)
		}
		return err
	})
	// Reads must work on full disks. A plain read falls back to a quorum, but a procedure such as MGET cannot.
	if hr.expiry.isWaived = hr.expiry.isProcedure && read.IsDiskFull(err); hr.expiry.isWaived {
		return nil
	}
	return err
}

func (t *term) hasCommitted(log kv.Key) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.committed[log.Hash()]
}

func (t *term) markCommitted(log kv.Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.committed == nil || len(t.committed) >= maxCommittedLogs {
		t.committed = make(map[uint64]bool)
	}
	t.committed[log.Hash()] = true
}
