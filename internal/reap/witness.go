package reap

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/reap/pledge"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// A witness is a member that stores the number of a narrow round. If only the participants knew the number, and all of them
// lost their disks, an older backup would pass as current and restore what the round has removed.

var errTooFewWitnesses = errors.New("too few members are up to store the round's number")

// listAvailable returns the members that are connected, and have not failed as witnesses during this pass.
func (p *pass) listAvailable(known roster) []kv.NodeID {
	return slices.DeleteFunc(slices.Clone(known.members), func(id kv.NodeID) bool {
		return !p.Peers.Connected(id) || slices.Contains(p.failedWitnesses, id)
	})
}

// hasEnoughWitnesses reports whether the given members suffice as witnesses in every active layout.
func (r roster) hasEnoughWitnesses(witnesses []kv.NodeID) bool {
	return !slices.ContainsFunc(r.view.Active(), func(l *ring.Layout) bool {
		return countMembers(l, witnesses) < pledge.CountWitnesses(countMembers(l, r.members))
	})
}

func countMembers(l *ring.Layout, ids []kv.NodeID) (count int) {
	for _, m := range l.Members() {
		if slices.Contains(ids, m.ID) {
			count++
		}
	}
	return count
}

// checkWitnesses fails unless the participants and the given members are enough witnesses. It then reports all others as missing.
func (j *job) checkWitnesses(known roster, others []kv.NodeID) error {
	witnesses := slices.Concat(j.participants, others)
	if known.hasEnoughWitnesses(witnesses) {
		return nil
	}
	for _, id := range known.members {
		if !slices.Contains(witnesses, id) {
			j.pass.markMissing(id)
		}
	}
	return errTooFewWitnesses
}

// informWitnesses sends the number of each confirmed round to all available members that took no part in it. A round fails
// if too few have stored its number.
func (r *Reaper) informWitnesses(ctx context.Context, confirmed []*job, known roster) {
	targets, informed := make(map[*round][]kv.NodeID), make(map[*job][]kv.NodeID)
	for _, j := range confirmed {
		targets[j.round] = slices.DeleteFunc(j.pass.listAvailable(known), func(id kv.NodeID) bool { return slices.Contains(j.participants, id) })
	}
	for _, a := range r.callMembers(ctx, confirmed, func(rd *round) []kv.NodeID { return targets[rd] }, r.sendNumbers) {
		if a.err != nil {
			a.job.pass.failedWitnesses = append(a.job.pass.failedWitnesses, a.from)
			continue
		}
		informed[a.job] = append(informed[a.job], a.from)
	}
	for _, j := range confirmed {
		if j.err == nil {
			j.err = j.checkWitnesses(known, informed[j])
		}
	}
}

func (r *Reaper) sendNumbers(ctx context.Context, to kv.NodeID, requests Requests) (Replies, error) {
	numbers := make(map[uint16]uint64, len(requests))
	for _, req := range requests {
		numbers[req.Partition] = req.Number
	}
	return make(Replies, len(requests)), r.Peers.RaiseReapNumbers(ctx, to, numbers)
}
