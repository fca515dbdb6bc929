package reap

import (
	"context"
	"fmt"
	"slices"

	"github.com/starling-kv/starling/kv"
)

// reservationSize is how many reap numbers a reaper reserves at a time. They last for about 500 rounds.
const reservationSize = 1 << 24

// reservation is a range of reap numbers that begins above all earlier reservations.
//
// After a failed round, only one member may have the round's number. That member sends records under the number, and may
// then lose its disk. If a later round had a lower number, those records would pass as newer than that round, and could
// bring deleted data back. The reservations on the other participants keep later rounds above the lost number.
type reservation struct {
	first, limit uint64
	members      []kv.NodeID // the members that have stored the reservation
	view, starts uint64      // digests of the view and of those members' restart counts before they stored it
}

// covers reports whether a round may use the reservation. It may not after a member has restarted or was removed, because
// that member may have taken along a number from another reaper's higher range.
func (r reservation) covers(rd *round, starts func([]kv.NodeID) uint64) bool {
	isNew := func(id kv.NodeID) bool { return !slices.Contains(r.members, id) }
	return r.view == rd.View && r.starts == starts(r.members) && r.first <= rd.Number && rd.Number <= r.limit &&
		!slices.ContainsFunc(rd.members, isNew)
}

// reserveNumbers reserves the number of each round on all of its participants. It fails a round whose number is not above the
// earlier reservations, which is then retried with a higher one.
func (r *Reaper) reserveNumbers(ctx context.Context, jobs []*job) {
	jobs = slices.DeleteFunc(slices.Clone(jobs), func(j *job) bool { return r.reserved[j.round.Partition].covers(j.round, r.Starts) })
	wanted := make(map[*job]*reservation)
	for _, j := range jobs {
		rd := j.round
		wanted[j] = &reservation{limit: rd.Number + reservationSize, members: rd.members, view: rd.View, starts: r.Starts(rd.members)}
	}
	for _, a := range r.callMembers(ctx, jobs, func(rd *round) []kv.NodeID { return rd.members }, r.requestReservations) {
		next, previous, partition := wanted[a.job], a.reply.Number, a.request.Partition
		next.first = max(next.first, previous+1)
		if previous >= a.request.Number {
			r.numbers[partition] = max(r.numbers[partition], previous, next.limit)
			a.err = &RefusedError{Reason: RefusedNumber, Number: previous}
		}
		if a.err != nil {
			a.job.failRound(a.from, fmt.Errorf("reserve reap numbers: %w", a.err))
		}
	}
	for _, j := range jobs {
		if j.err == nil {
			r.reserved[j.round.Partition] = *wanted[j]
		}
	}
}

// requestReservations reserves a range for each round at one member. Each reply has the highest number reserved before.
func (r *Reaper) requestReservations(ctx context.Context, at kv.NodeID, requests Requests) (Replies, error) {
	limits := make(map[uint16]uint64, len(requests))
	for _, req := range requests {
		limits[req.Partition] = req.Number + reservationSize
	}
	previous, err := r.Peers.Reserve(ctx, at, limits)
	replies := make(Replies, len(requests))
	for i, req := range requests {
		replies[i].Number = previous[req.Partition]
	}
	return replies, err
}
