package reap

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/kv"
)

// job is the collection of up to [MaxItems] records of one partition that need the same members. It takes one round, or
// several if their numbers conflict.
type job struct {
	pass         *pass
	candidates   []candidate
	participants []kv.NodeID
	round        *round // the latest round, or nil if none could start
	err          error  // why that round has failed
}

// runBatch collects the next queued records of each pass. The rounds are independent, but advance together, so that a member
// receives one message and syncs its disk once for all of them. The passes must belong to different partitions.
func (r *Reaper) runBatch(ctx context.Context, passes []*pass) {
	known := newRoster(r.View(), r.Pledges())
	var jobs, open []*job
	for _, p := range passes {
		if len(p.pending) == 0 {
			continue
		}
		j := p.takeJob(known)
		if jobs, j.err = append(jobs, j), j.checkReachable(known); j.err == nil {
			open = append(open, j)
		}
	}
	for attempt := 0; attempt < maxAttempts && len(open) > 0; attempt++ {
		for _, j := range open {
			r.beginRound(j, known)
		}
		r.reserveNumbers(ctx, open)
		r.confirmRounds(ctx, open)
		r.applyRounds(ctx, open, known)
		open = slices.DeleteFunc(open, func(j *job) bool { return !isNumberConflict(j.err) })
	}
	for _, j := range jobs {
		j.pass.finishJob(j, known.view)
	}
}

// checkReachable fails if a participant is not connected, or has already failed during this pass. It also fails if too
// few witnesses are available.
func (j *job) checkReachable(known roster) (err error) {
	for _, id := range j.participants {
		if !j.pass.Peers.Connected(id) || slices.Contains(j.pass.Missing, id) {
			j.pass.markMissing(id)
			err = fmt.Errorf("not connected to %v", j.pass.Missing)
		}
	}
	if err != nil {
		return err
	}
	return j.checkWitnesses(known, j.pass.listAvailable(known))
}

// maxNumberStep is the largest gap between the numbers of two consecutive garbage collection rounds. The gap
// is random, so that a number is unlikely to be reused even if a lost disk held its only copy. Reuse would be
// dangerous. A backup records the latest round number, and a restore that finds the same number assumes that
// nothing has been garbage-collected since.
const maxNumberStep = 1 << 16

func (r *Reaper) beginRound(j *job, known roster) {
	partition := j.pass.partition
	req := Request{
		View: digestTopology(known.view.Digest(), j.pass.linksDigest), Starts: known.digestRound(j.participants, r.Starts), Partition: partition,
		Number: max(r.Local.ReapNumber(partition), r.numbers[partition]) + 1 + r.randomBelow(maxNumberStep),
	}
	for _, c := range j.candidates {
		req.Items = append(req.Items, c.Item)
	}
	j.round, j.err = newRound(r.Self, j.participants, req), nil
	j.pass.Rounds++
	if doubted := r.vetoes[partition]; slices.Contains(j.round.members, doubted) {
		j.round.doubted = doubted
		delete(r.vetoes, partition)
	}
}

// confirmRounds asks the members until every round is confirmed, has failed or has no items left.
func (r *Reaper) confirmRounds(ctx context.Context, jobs []*job) {
	for asked := true; asked; {
		responses := r.callMembers(ctx, jobs, (*round).nextMembers, r.Peers.ConfirmAll)
		for _, a := range responses {
			partition := a.request.Partition
			if a.err == nil {
				r.numbers[partition] = max(r.numbers[partition], a.reply.Number)
				a.err = a.job.round.handleReply(a.from, a.request.Items, a.reply)
			}
			if a.err != nil {
				a.job.failRound(a.from, a.err)
			}
			if !isNumberConflict(a.err) && !slices.Contains(a.reply.Done, true) {
				r.vetoes[partition] = a.from
			}
		}
		asked = len(responses) > 0
	}
}

// failRound ends the round. A conflict of numbers does not replace another error, because only a conflict is retried.
func (j *job) failRound(at kv.NodeID, err error) {
	if !isNumberConflict(err) {
		j.pass.markMissing(at)
	} else if j.err != nil {
		return
	}
	j.err = fmt.Errorf("round %d of partition %d at %v: %w", j.round.Number, j.round.Partition, at, err)
}

func isNumberConflict(err error) bool {
	refused, ok := errors.AsType[*RefusedError](err)
	return ok && refused.Reason == RefusedNumber
}

// applyRounds tells the participants to remove the records that they all agreed to remove. This node goes last, so
// that its next scan still finds the records if it crashes midway. A member that misses the request keeps the
// records, and may replicate them back to the others until a later round removes them.
func (r *Reaper) applyRounds(ctx context.Context, jobs []*job, known roster) {
	jobs = slices.DeleteFunc(slices.Clone(jobs), func(j *job) bool { return !j.round.isConfirmed() })
	r.informWitnesses(ctx, jobs, known)
	r.callMembers(ctx, jobs, func(rd *round) []kv.NodeID { return rd.members[1:] }, r.Peers.ApplyAll)
	for _, a := range r.callMembers(ctx, jobs, func(rd *round) []kv.NodeID { return rd.members[:1] }, r.Peers.ApplyAll) {
		a.job.pass.Confirmed += len(a.request.Items)
		if known.isNarrow(a.job.participants) {
			a.job.pass.Narrow++
		}
		if a.err != nil {
			a.job.err = fmt.Errorf("apply round locally: %w", a.err)
		}
		for _, done := range a.reply.Done {
			if done {
				a.job.pass.Reaped++
			}
		}
	}
}

// response is one member's reply about one round, or the error of the call.
type response struct {
	job     *job
	from    kv.NodeID
	request Request
	reply   Reply
	err     error
}

// batchCall sends a member the requests of several rounds, and returns one reply for each.
type batchCall func(context.Context, kv.NodeID, Requests) (Replies, error)

// maxConcurrentCalls limits how many members are called at the same time. The calls mostly wait for the network.
const maxConcurrentCalls = 128

// callMembers sends the request of each round that has not failed to the members that choose returns. It calls each member
// once, and all of them concurrently.
func (r *Reaper) callMembers(ctx context.Context, jobs []*job, choose func(*round) []kv.NodeID, call batchCall) (all []*response) {
	byMember := make(map[kv.NodeID][]*response)
	for _, j := range jobs {
		if j.err != nil {
			continue
		}
		for _, id := range choose(j.round) {
			a := &response{job: j, from: id, request: j.round.Request}
			all, byMember[id] = append(all, a), append(byMember[id], a)
		}
	}
	var calls errgroup.Group
	calls.SetLimit(maxConcurrentCalls)
	for _, id := range slices.Sorted(maps.Keys(byMember)) {
		calls.Go(func() error {
			fillResponses(ctx, byMember[id], deadline.AddDistance(r.Timeout, r.RoundTrip(id)), call)
			return nil
		})
	}
	_ = calls.Wait() // the goroutines always return nil
	return all
}

// fillResponses makes the one call that answers all the given requests to a member.
func fillResponses(ctx context.Context, responses []*response, timeout time.Duration, call batchCall) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	requests := make(Requests, len(responses))
	for i, a := range responses {
		requests[i] = a.request
	}
	replies, err := call(ctx, responses[0].from, requests)
	if err == nil && len(replies) != len(requests) {
		err = fmt.Errorf("received %d replies to %d requests", len(replies), len(requests))
	}
	for i, a := range responses {
		if a.err = err; err == nil {
			a.reply = replies[i]
		}
	}
}
