// Package unique completes the creation of unique indexes. The homes of a bucket enforce them: see coordinator/internal/home.
//
// An index passes three stages. While it is [index.Building], writes are not checked, because the replicas could not answer a lookup.
// Once it is [index.Enforced] on every member, no write adds a duplicate, so a single search finds all that remain. If there are none,
// it becomes [index.Verified].
//
// Invariant: no two visible keys of a group share a value in a verified index. Every step is safe to repeat, on any node.
package unique

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/atomicbatch"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/base/notify"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Membership is what this node knows about the members.
type Membership interface {
	ID() kv.NodeID
	View() ring.View
	Alive(id kv.NodeID) bool
}

// Node is this node's access to the cluster.
type Node interface {
	Membership
	Buckets() bucket.Table
	// AdvanceIndex stores a later stage of an index, and sends it to the other nodes.
	AdvanceIndex(ctx context.Context, d index.Definition, to index.Stage) error
	// MeasureBuild returns the progress of the member that has built the least of an index, from 0 to 1, and how many keys the members
	// have skipped.
	MeasureBuild(ctx context.Context, d index.Definition) (progress float64, skipped uint64, err error)
	// InformMembers returns nil once every member has this node's properties of a bucket, and has stored its queued writes.
	InformMembers(ctx context.Context, bucket string) error
	// ListNames lists the keys that one member stores.
	ListNames(ctx context.Context, member kv.NodeID, req message.ListRequest) (message.ListReply, error)
	List(ctx context.Context, l coordinator.List) (coordinator.ListResult, error)
	Get(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error)
	SendBatch(ctx context.Context, b atomicbatch.Batch) ([]coordinator.GetResult, error)
}

const (
	pollInterval     = 23 * time.Millisecond // how often a request checks its index, and the first pause after a failed step
	maxPause         = 2 * time.Second
	unattendedPause  = 11 * time.Second // between checks whether this node must continue another node's work
	duplicatesMemory = time.Minute      // how long a request gets the result of an earlier search
	duplicatesPause  = 10 * time.Minute // between searches that no request waits for
)

// Creator advances unique indexes through their stages. It works on those that requests have named on this node. The first member
// that is up also works on all others, so a creation outlives the node that began it.
type Creator struct {
	node   Node
	log    *zap.Logger
	wakeup chan struct{}

	mu   sync.Mutex
	jobs map[index.ID]*job
}

// job is this node's work on one index.
type job struct {
	isRequested bool      // guarded by Creator.mu, like err and failedAt
	err         error     // why the latest attempt has not finished
	failedAt    time.Time // when that attempt ended

	search search // used only by Run
}

func (j *job) hasDuplicates(within time.Duration) bool {
	return hasCode(j.err, kv.CodeTaken) && time.Since(j.failedAt) < within
}

// NewCreator returns a creator, which does nothing until Run is called.
func NewCreator(node Node, log *zap.Logger) *Creator {
	return &Creator{node: node, log: log, wakeup: make(chan struct{}, 1), jobs: make(map[index.ID]*job)}
}

// Wake tells the creator that the bucket table may have changed. It does not block.
func (c *Creator) Wake() { notify.Set(c.wakeup) }

// Await returns nil once an index is verified. If keys have equal values, or cannot be compared, the error has the code [kv.CodeTaken]
// and names them, and the caller should drop the index. If ctx ends first, the error has the code [kv.CodeNotReady], and the work goes on.
func (c *Creator) Await(ctx context.Context, d index.Definition) error {
	c.mu.Lock()
	j := c.findJob(d.ID)
	if j.isRequested = true; !j.hasDuplicates(duplicatesMemory) && j.hasDuplicates(duplicatesPause) {
		j.err = nil
	}
	c.mu.Unlock()
	c.Wake()
	for {
		e, _ := c.node.Buckets().Get(d.Bucket)
		c.mu.Lock()
		reason, hasDuplicates := j.err, j.hasDuplicates(duplicatesMemory)
		c.mu.Unlock()
		switch {
		case e.StageOf(d.ID) == index.Verified:
			return nil
		case hasDuplicates:
			return reason
		case !slices.Contains(e.Indexes(), d):
			return fmt.Errorf("%w: index %s was dropped or replaced while it was being created; try again", bucket.ErrRefused, d.Name)
		case deadline.Sleep(ctx, pollInterval) != nil:
			return explainDelay(&d, reason)
		}
	}
}

func explainDelay(d *index.Definition, reason error) error {
	state := "the keys are being compared"
	if reason != nil {
		state = reason.Error()
	}
	return &kv.Error{
		Code: kv.CodeNotReady, Outcome: kv.Unknown, RetryAfter: time.Second,
		Message: fmt.Sprintf("index %s is not known to be unique yet (%s): repeat the request until it succeeds", d.Name, state),
	}
}

// findJob returns the job of an index, and creates it if necessary. The caller must hold c.mu.
func (c *Creator) findJob(id index.ID) *job {
	if c.jobs[id] == nil {
		c.jobs[id] = new(job)
	}
	return c.jobs[id]
}

// Run works on the indexes until ctx is done. It sets no timer while all unique indexes are verified.
func (c *Creator) Run(ctx context.Context) {
	for pause := pollInterval; ; {
		var retry <-chan time.Time
		switch unfinished := c.listUnfinished(); {
		case len(unfinished) == 0:
		case c.advanceAll(ctx, unfinished):
			retry, pause = time.After(pause), min(2*pause, maxPause)
		default:
			retry = time.After(unattendedPause)
		}
		select {
		case <-c.wakeup:
			pause = pollInterval
		case <-retry:
		case <-ctx.Done():
			return
		}
	}
}

// listUnfinished returns the unique indexes that are not verified, and forgets the jobs of all others.
func (c *Creator) listUnfinished() []index.Definition {
	c.mu.Lock()
	defer c.mu.Unlock()
	table := c.node.Buckets()
	unfinished := slices.DeleteFunc(table.Indexes(), func(d index.Definition) bool {
		e, _ := table.Get(d.Bucket)
		return !d.Unique || e.StageOf(d.ID) == index.Verified
	})
	for id := range c.jobs {
		if !slices.ContainsFunc(unfinished, func(d index.Definition) bool { return d.ID == id }) {
			delete(c.jobs, id)
		}
	}
	return unfinished
}

// advanceAll works on those of the indexes for which this node is responsible, and reports whether there are any.
func (c *Creator) advanceAll(ctx context.Context, indexes []index.Definition) (hasWork bool) {
	members := c.node.View().Members()
	first := slices.IndexFunc(members, func(m ring.Member) bool { return m.ID == c.node.ID() || c.node.Alive(m.ID) })
	for _, d := range indexes {
		c.mu.Lock()
		j := c.findJob(d.ID)
		isDue := (j.isRequested || (first >= 0 && members[first].ID == c.node.ID())) && !j.hasDuplicates(duplicatesPause)
		c.mu.Unlock()
		if !isDue {
			continue
		}
		err := c.advanceIndex(ctx, d, j)
		c.mu.Lock()
		if j.err, j.failedAt, hasWork = err, time.Now(), true; j.hasDuplicates(duplicatesPause) {
			c.log.Warn("could not create a unique index", zap.String("bucket", d.Bucket), zap.String("index", d.Name),
				zap.String("reason", "keys have equal or oversized values: repeat starling index create to see them"))
		}
		c.mu.Unlock()
	}
	return hasWork
}

// advanceIndex takes an index to its last stage, or returns why that is not possible yet.
func (c *Creator) advanceIndex(ctx context.Context, d index.Definition, j *job) error {
	e, _ := c.node.Buckets().Get(d.Bucket)
	if e.LeaderlessUntil != 0 { // writes from before the homes may still be on their way to a quorum
		return errors.New("the bucket is still being migrated to homes")
	}
	if e.StageOf(d.ID) == index.Building {
		progress, skipped, err := c.node.MeasureBuild(ctx, d)
		if err == nil && progress < 1 {
			err = fmt.Errorf("%.0f%% of it is built", 100*progress)
		}
		if err == nil && skipped > 0 {
			err = findOversized(ctx, c.node, &d)
		}
		if err == nil {
			err = c.node.AdvanceIndex(ctx, d, index.Enforced)
		}
		if err != nil {
			return err
		}
	}
	if err := c.node.InformMembers(ctx, d.Bucket); err != nil {
		return err
	}
	c.mu.Lock()
	j.err = nil
	c.mu.Unlock()
	if err := j.search.findDuplicates(ctx, c.node, &d); err != nil {
		return err
	}
	return c.node.AdvanceIndex(ctx, d, index.Verified)
}
