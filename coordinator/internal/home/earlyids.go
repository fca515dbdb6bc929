package home

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// All users of a key group share the replies in its log record, which keeps those with the newest write IDs. An ID is early while its
// time lies in the future. Without a limit on early IDs, one fast clock would lock the other users out:
//
//  1. A client whose clock is 100 seconds fast sends more requests than the record remembers.
//  2. The record forgets some of their IDs, and so must refuse every possible retry up to the time in those IDs.
//  3. For 100 seconds, that includes each request with a correct clock that does not promise to be a first attempt.
//
// The limit only refuses requests that have no stored reply, and forgets nothing, so it cannot make a retry run twice.
const (
	maxEarlyIDs  = kv.MaxAnswers / 2
	maxEarlyWait = 2 * time.Second
)

// checkEarlyID refuses a client's early write ID if the group has its limit of them, in the log record and among the procedures that
// were accepted for the same step. The error's RetryAfter says how early the ID is.
func (hr *homeRequest) checkEarlyID(q *queuedProcedure, log kv.Record, accepted []*queuedProcedure) error {
	if q.ID.IsZero() || q.ID.SameMaker(q.since) { // the id is a node's own
		return nil
	}
	now := hr.sq.pool.Clock.Time().Add(-hr.sq.pool.Clock.Ahead())
	lead := q.ID.Issued().Sub(now)
	if _, isGroup := hr.key.Group(); !isGroup || lead <= kv.EarlyTolerance {
		return nil
	}
	if countIDsAfter(now.Add(kv.EarlyTolerance), log, accepted) < maxEarlyIDs {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeWriteIDExpired, Outcome: kv.NotApplied, RetryAfter: lead,
		Message: fmt.Sprintf("the write id was issued %v in the future, and the key group already has %d such ids: "+
			"correct the client's clock, then write under a new id", lead.Round(time.Millisecond), maxEarlyIDs),
	}
}

// isEarlyRefusal reports whether e comes from [homeRequest.checkEarlyID].
func isEarlyRefusal(e *kv.Error) bool { return e.Code == kv.CodeWriteIDExpired && e.RetryAfter > 0 }

func countIDsAfter(t time.Time, log kv.Record, accepted []*queuedProcedure) (count int) {
	for _, q := range accepted {
		if q.ID.Issued().After(t) {
			count++
		}
	}
	if log.Home == nil {
		return count
	}
	for _, a := range log.Home.Answers {
		if a.ID.Issued().After(t) {
			count++
		}
	}
	return count
}

// rerunIfEarly handles the error of a procedure. If [homeRequest.checkEarlyID] has refused an ID whose time comes soon, it waits for
// that time and sends the procedure again. The wait counts toward the timeout.
func (sq *Sequencer) rerunIfEarly(ctx context.Context, p message.Procedure, err error) ([]byte, error) {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || !isEarlyRefusal(e) {
		return nil, err
	}
	if e.Outcome == kv.NotApplied && e.RetryAfter <= min(maxEarlyWait, p.Timeout/2) && deadline.Sleep(ctx, e.RetryAfter) == nil {
		p.Timeout, p.FirstAttempt = p.Timeout-e.RetryAfter, false
		return sq.Run(ctx, p)
	}
	final := *e
	final.RetryAfter = 0 // clients do not retry this code
	return nil, &final
}
