package home

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator/internal/write"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/kv"
)

// This file keeps procedures within the node's memory limit. A procedure reserves memory before it allocates it. If it needs more
// than the whole budget, it is refused. If other procedures hold the rest, it gives up its memory and its locks, waits, and runs again.
// Waiting in place could deadlock:
//
//  1. Two scripts each hold half of the budget.
//  2. Each needs more, and waits for the other to finish.

const (
	// unbudgetedBytes is what a batch of procedures may use without the budget. It covers a change of [message.MaxOps] small items.
	unbudgetedBytes = 3 << 20
	// claimIncrement is the least memory that a batch takes from the budget at a time.
	claimIncrement = 1 << 20
	// claimGrowth is how many times as much memory a batch waits for as it needed when it had to stop.
	claimGrowth = 4
	// maxMemoryWait leaves a batch time to run before its sender gives up.
	maxMemoryWait = message.MaxTimeout / 2

	// A commit holds commitRecordBytes for each record, of which a quarter is for the stored one that it may replace. It also holds
	// commitCopies copies of each name and value. TestManyItems in chaos/promises checks these estimates.
	commitRecordBytes = 2300
	commitCopies      = 5
	// unverifiedKeyBytes is the memory of an [unverifiedKey].
	unverifiedKeyBytes = 1500
)

// errNeedsMemory makes [Sequencer.runWithMemory] wait for memory.
var errNeedsMemory = message.MarkNotRun(errors.New("other procedures hold the node's memory"))

var errMemoryBusy = &kv.Error{
	Code: kv.CodeOverloaded, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: "other large commands use the memory of the key's home: try again, or raise memory-limit",
}

// memoryBudget is the memory that the large procedures of a node share.
type memoryBudget struct {
	limit int // in bytes; 0 means none
	free  *semaphore.Weighted
}

// newMemoryBudget leaves half of the heap to the store, to connections and to garbage.
func newMemoryBudget(heapBytes int) memoryBudget {
	limit := heapBytes / 2
	return memoryBudget{limit, semaphore.NewWeighted(int64(limit))}
}

// memoryClaim is the memory of one batch of procedures.
type memoryClaim struct {
	used   int // by the current run of the batch
	held   int // taken from the budget
	wanted int // what the current run has failed to get because of other batches, or 0
}

// reserve adds n bytes, which may be negative, to a claim. It returns [message.ErrChanged] if the batch must wait for memory.
func (b *memoryBudget) reserve(c *memoryClaim, n int) error {
	total := c.used + n
	if b.limit > 0 && total > max(c.held, unbudgetedBytes) {
		if total > b.limit {
			return &kv.Error{
				Code: kv.CodeTooLarge, Outcome: kv.NotApplied,
				Message: fmt.Sprintf("the command or script needs more than the %d MiB of memory that the key's home has for it: "+
					"use fewer items or keys at a time, or raise memory-limit", b.limit>>20),
			}
		}
		more := min(total+claimIncrement, b.limit) - c.held
		if !b.free.TryAcquire(int64(more)) {
			c.wanted = total
			return message.ErrChanged
		}
		c.held += more
	}
	c.used = total
	return nil
}

// awaitMore exchanges the memory of a claim for more than it has wanted.
func (b *memoryBudget) awaitMore(ctx context.Context, c *memoryClaim) error {
	amount := b.limit
	if c.wanted < b.limit/claimGrowth {
		amount = c.wanted * claimGrowth
	}
	b.release(c)
	if b.free.Acquire(ctx, int64(amount)) != nil {
		return errMemoryBusy
	}
	c.held = amount
	return nil
}

func (b *memoryBudget) release(c *memoryClaim) {
	if c.held > 0 {
		b.free.Release(int64(c.held))
	}
	*c = memoryClaim{}
}

// runWithMemory is [Sequencer.runAsHome] for a batch of procedures, whose first holds the claim.
func (sq *Sequencer) runWithMemory(ctx context.Context, pl quorum.Plan, first *queuedProcedure, run func(*homeRequest) error) error {
	defer sq.memory.release(&first.memory)
	err := sq.runAsHome(ctx, pl, first.Key, true, run)
	if !errors.Is(err, errNeedsMemory) {
		return err
	}
	waiting, stopWaiting := sq.pool.WithFreshTimeout(ctx, maxMemoryWait)
	defer stopWaiting()
	for errors.Is(err, errNeedsMemory) {
		if err := sq.memory.awaitMore(waiting, &first.memory); err != nil {
			return sq.markBusy(err)
		}
		running, cancel := sq.pool.WithFreshTimeout(ctx, sq.pool.Defaults.Timeout)
		err = sq.runAsHome(running, pl, first.Key, true, run)
		cancel()
	}
	return err
}

// ReserveMemory implements [procedure.Backend].
func (t *homeTxn) ReserveMemory(n int) error { return t.sq.memory.reserve(t.memory, n) }

// UsesMuchMemory implements [procedure.Backend].
func (t *homeTxn) UsesMuchMemory() bool {
	return t.sq.memory.limit > 0 && t.memory.used > unbudgetedBytes
}

// reserveCommit exchanges the memory of the procedures, which have finished, for that of their commit.
func (t *homeTxn) reserveCommit(changes ...write.Change) error {
	records, size := 0, 0
	for _, c := range changes {
		records += len(c.Ops)
		for i := range c.Ops {
			if size += c.Ops[i].Size(); c.Key != t.txn.Key.Log() { // the log record names the key of each write
				size += len(c.Key.Name)
			}
		}
	}
	if size+minRecordBytes*records > MaxStepBytes { // more memory would not help
		return errStepTooLarge
	}
	return t.ReserveMemory(records*commitRecordBytes + size*commitCopies - t.memory.used)
}

// countAffordableChanges returns how many small records one commit has memory for, or 0 if there is no limit.
func (b *memoryBudget) countAffordableChanges() int {
	return b.limit / (commitRecordBytes + 64*commitCopies)
}
