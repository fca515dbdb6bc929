package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/history"
	"github.com/starling-kv/starling/internal/linear"
)

const (
	// retirementDelay is how long a retired object stays unused before its final read, so that several faults
	// and repairs happen in between.
	retirementDelay = 30 * time.Second
	// checkBudget limits the linearizability search for one history, in steps. It amounts to a few seconds
	// and a few hundred megabytes.
	checkBudget       = 2_000_000
	maxSavedHistories = 20
)

// checkContinually checks retired objects and takes backups until done is closed. A single goroutine does
// both, so that no object is discarded while a backup that contains it is being restored.
func (l *redisWorkload) checkContinually(ctx context.Context, done <-chan struct{}) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for nextBackup := firstBackup; ; {
		select {
		case <-done:
			return
		case <-ticker.C:
		}
		for _, o := range l.findObjects(l.isDue) {
			if l.finishObject(ctx, o) != nil {
				break // a fault prevents the read; try again at the next tick
			}
		}
		if start := l.t.now(); start >= nextBackup && !l.t.paused.Load() {
			restoreTime := l.checkBackup(ctx)
			nextBackup = max(start+backupInterval, l.t.now()+restorePauseFactor*restoreTime)
		}
	}
}

func (l *redisWorkload) findObjects(wanted func(*redisObject) bool) []*redisObject {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.objects), func(o *redisObject) bool { return !wanted(o) })
}

func (l *redisWorkload) isDue(o *redisObject) bool {
	return l.active[o.kind] != o && len(o.running) == 0 && l.t.now() >= o.lastUsed+retirementDelay
}

// checkRemaining checks all remaining objects after the load has stopped, and returns the verdicts for the
// whole run.
func (l *redisWorkload) checkRemaining(ctx context.Context) []history.Verdict {
	for _, o := range l.findObjects(func(*redisObject) bool { return true }) {
		if err := retry(ctx, func() error { return l.finishObject(ctx, o) }); err != nil {
			l.verdicts[o.kind].AddViolationf("%s cannot be read after the last fault: %v", o.key, err)
			break // every further object might also take minutes to time out
		}
	}
	for _, o := range l.findObjects(func(*redisObject) bool { return true }) {
		l.checkObject(o)
	}
	for kind, n := range l.unknown {
		l.verdicts[kind].Note = "writes with an unknown outcome: " + formatCount(n)
	}
	return append(l.verdicts, l.backups.finalVerdict())
}

// finishObject reads the final state of an object that is not in use, and then checks its history. If the
// read fails, it returns the error and leaves the object unchanged.
func (l *redisWorkload) finishObject(ctx context.Context, o *redisObject) error {
	if o.setup == nil {
		op, err := l.readObject(ctx, l.t.httpLoad.randomHost(), o)
		if err != nil {
			return err
		}
		o.history = append(o.history, op)
	}
	l.checkObject(o)
	return nil
}

// readObject reads the complete state of an object with one script. It returns an error if a fault prevented
// the read. An error reply that no fault can explain is returned as the operation's result, for the checker
// to reject.
func (l *redisWorkload) readObject(ctx context.Context, h *host, o *redisObject) (*linear.Operation, error) {
	conn, err := l.t.connectRedis(ctx, h, o.database)
	if err != nil {
		return nil, err
	}
	defer conn.close()
	op := &linear.Operation{Command: o.Audit(), Node: h.index + 1, Begin: l.t.now(), Done: true}
	elements, err := conn.call(op.Args...)
	if op.End = l.t.now(); err != nil {
		return nil, err
	}
	if op.Outcome, op.Reply = op.Interpret(elements); op.Outcome != linear.OK {
		return nil, errors.New(op.Reply)
	}
	return op, nil
}

// checkObject checks the history of an object and discards the object. It checks the object's backups only if
// the history itself is linearizable.
func (l *redisWorkload) checkObject(o *redisObject) {
	l.mu.Lock()
	l.objects = slices.DeleteFunc(l.objects, func(other *redisObject) bool { return other == o })
	l.mu.Unlock()
	l.verdicts[o.kind].Checked += o.acknowledged
	l.unknown[o.kind] += o.unknownWrites
	if !l.checkHistory(&l.verdicts[o.kind], o, o.history) {
		return
	}
	for _, read := range o.backupReads {
		l.backups.verdict.Checked++
		l.checkHistory(&l.backups.verdict, o, append(slices.Clip(o.history), read))
	}
}

// checkHistory reports whether a history is linearizable. If it is not, or if the search runs out of budget,
// checkHistory records a violation in v.
func (l *redisWorkload) checkHistory(v *history.Verdict, o *redisObject, ops []*linear.Operation) bool {
	result := linear.Check(ops, l.budget)
	if result == linear.Legal {
		return true
	}
	problem := fmt.Sprintf("%s in %s is not linearizable", o.key, redisBuckets[o.database])
	if result == linear.Undecided {
		problem = fmt.Sprintf("%s in %s may not be linearizable: the search gave up without a valid order", o.key, redisBuckets[o.database])
	}
	if l.saved < maxSavedHistories {
		l.saved++
		path := filepath.Join(l.t.Report, fmt.Sprintf("history-%d.txt", l.saved))
		if err := os.WriteFile(path, l.describeHistory(problem, ops), 0o600); err != nil {
			problem += fmt.Sprintf("; its history could not be saved: %v", err)
		} else {
			problem += "; see " + path
		}
	}
	l.t.logf("%6.1fs    broken: %s: %s", l.t.now().Seconds(), v.Checker, problem)
	v.AddViolationf("%s", problem)
	return false
}

// describeHistory lists the operations in the order in which they began, and marks the first reply that no order explains.
func (l *redisWorkload) describeHistory(problem string, ops []*linear.Operation) []byte {
	culprit := linear.FirstViolation(ops, l.budget)
	var text strings.Builder
	text.WriteString(problem + "\ntimes in seconds since the start of the run, as in the timeline\n")
	for _, op := range slices.SortedStableFunc(slices.Values(ops), func(a, b *linear.Operation) int { return cmp.Compare(a.Begin, b.Begin) }) {
		fmt.Fprintf(&text, "%9.4f %s", op.Begin.Seconds(), op.Describe(0))
		if op == culprit {
			text.WriteString("   <== no order of the commands explains this reply")
		}
		text.WriteString("\n")
	}
	return []byte(text.String())
}
