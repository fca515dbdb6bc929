//go:build e2e

package chaos

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	jobInterval = 200 * time.Millisecond
	maxBacklog  = 200
)

// jobQueue is a reliable Redis queue with one producer and one consumer. BLMOVE moves each job from the list ready to the list
// taken, where the consumer finds it even if the reply was lost. Jobs are numbered in the order of sending.
type jobQueue struct {
	soak               *soak
	ready, taken       string
	producer, consumer *roamingClient[*redis.Client]
	finished           *progressCounter

	mu      sync.Mutex
	jobs    []jobState
	waiting map[int]bool // jobs that are acknowledged and not delivered
}

type jobState uint8

const (
	jobSent jobState = iota
	jobDelivered
	jobFinished
)

func (s *soak) startQueues() {
	clients := s.east.connectQueues()
	for i := range 4 { // several queues, so that most faults hit the home of one
		q := &jobQueue{
			soak: s, ready: fmt.Sprintf("{q%d}ready", i), taken: fmt.Sprintf("{q%d}taken", i), waiting: make(map[int]bool),
			producer: newRoamingClient(s, clients), consumer: newRoamingClient(s, clients), finished: s.newProgress("jobs"),
		}
		s.startWorker(jobInterval, q.produceJob)
		s.startWorker(jobInterval/4, q.consumeJob)
		s.queues, s.finalChecks = append(s.queues, q), append(s.finalChecks, q.checkFinalState)
	}
}

func (q *jobQueue) produceJob() {
	q.mu.Lock()
	job, isFull := len(q.jobs), len(q.waiting) >= maxBacklog
	q.jobs = append(q.jobs, jobSent)
	q.mu.Unlock()
	if isFull || !q.producer.noteResult(q.producer.pickNode().RPush(q.soak.t.Context(), q.ready, job).Err()) {
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.jobs[job] == jobSent {
		q.waiting[job] = true
	}
}

func (q *jobQueue) consumeJob() {
	ctx, c := q.soak.t.Context(), q.consumer
	next, err := c.pickNode().BLMove(ctx, q.ready, q.taken, "LEFT", "RIGHT", time.Second).Int()
	if c.noteResult(err); err == nil {
		q.advanceJob(next, jobSent, jobDelivered)
	}
	var taken []int
	if !c.noteResult(q.readList(c.pickNode(), q.taken, &taken)) {
		return
	}
	if err == nil && !slices.Contains(taken, next) {
		q.soak.addViolationf("job %d was moved to %s, but is not there", next, q.taken)
	}
	for _, job := range taken {
		q.advanceJob(job, jobDelivered, jobDelivered)
		if c.noteResult(c.pickNode().LRem(ctx, q.taken, 1, job).Err()) {
			q.advanceJob(job, jobFinished, jobFinished)
			q.finished.Add(1)
		}
	}
	q.checkDeliveredBefore(next)
}

// advanceJob sets the state of a job, which must not have passed the state latest.
func (q *jobQueue) advanceJob(job int, latest, next jobState) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if job >= len(q.jobs) || q.jobs[job] > latest {
		q.soak.addViolationf("job %d of %s is delivered more often than it was sent", job, q.ready)
		return
	}
	q.jobs[job] = next
	delete(q.waiting, job)
}

func (q *jobQueue) checkDeliveredBefore(limit int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for job := range q.waiting {
		if job < limit {
			q.soak.addViolationf("the acknowledged job %d of %s is lost", job, q.ready)
			delete(q.waiting, job)
		}
	}
}

func (q *jobQueue) readList(c *redis.Client, key string, jobs *[]int) error {
	reply := c.LRange(q.soak.t.Context(), key, 0, -1)
	return cmp.Or(reply.Err(), reply.ScanSlice(jobs)) // ScanSlice ignores a failure of the command
}

func (q *jobQueue) listJobs(c *redis.Client) (ready, taken []int, err error) {
	err = errors.Join(q.readList(c, q.ready, &ready), q.readList(c, q.taken, &taken))
	return ready, taken, err
}

func (q *jobQueue) checkFinalState() {
	for range 20 { // leaves a backlog for the restores
		q.produceJob()
	}
	q.soak.awaitSuccess("read "+q.ready, func() error {
		ready, taken, err := q.listJobs(q.consumer.pickNode())
		if err != nil {
			return err
		}
		for _, job := range taken {
			q.advanceJob(job, jobDelivered, jobFinished)
		}
		for _, job := range ready {
			q.advanceJob(job, jobSent, jobFinished)
		}
		q.checkDeliveredBefore(len(q.jobs))
		return nil
	})
}
