package wholekey

import (
	"context"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
)

// No further step joins a commit that would then exceed these numbers of keys, or of bytes in requests.
const (
	maxSharedKeys  = 256
	maxSharedBytes = 256 << 10
)

// Runner applies steps atomically at the home of their keys.
type Runner struct {
	// Next runs all other procedures.
	Next coordinator.Runner
}

// Run implements [coordinator.Runner]. Steps that have queued up share a commit if they concern different keys.
func (r Runner) Run(ctx context.Context, t *coordinator.Txn, bodies [][]byte) ([][]byte, error) {
	if i := slices.IndexFunc(bodies, func(b []byte) bool { return isStep(b) != isStep(bodies[0]) }); i >= 0 {
		bodies = bodies[:i]
	}
	if !isStep(bodies[0]) {
		return r.Next.Run(ctx, t, bodies)
	}
	c := commit{txn: t}
	var replies [][]byte
	for i, body := range bodies {
		if c.bytes += len(body); i > 0 && c.bytes > maxSharedBytes {
			break
		}
		rd := wire.NewReader(body)
		step := ReadStep(rd)
		if err := rd.Finish("write of whole keys"); err != nil {
			return nil, message.BadRequest("%v", err)
		}
		if i > 0 && !c.hasRoomFor(step) {
			break
		}
		outcome, err := c.addStep(ctx, step)
		if err != nil {
			return nil, err
		}
		var stored []byte // lets a retry return the same outcome
		if outcome.Changed || t.IsRetry(i) {
			stored = outcome.encode()
		}
		replies, t.Replies = append(replies, outcome.encode()), append(t.Replies, stored)
	}
	return replies, c.storeChanges(ctx)
}

// commit collects the changes that are stored together.
type commit struct {
	txn     *coordinator.Txn
	changes []coordinator.Change
	bytes   int
	// hasJournal keeps other steps out of the commit, because the journal does not list its writes.
	hasJournal bool
}

func (c *commit) hasRoomFor(step Step) bool {
	if c.hasJournal || step.Journal != 0 {
		return false
	}
	isChanged := func(next Change) bool {
		return slices.ContainsFunc(c.changes, func(earlier coordinator.Change) bool { return earlier.Key == next.Key })
	}
	return len(c.changes)+len(step.Changes) <= maxSharedKeys && !slices.ContainsFunc(step.Changes, isChanged)
}

// addStep adds all changes of a step to the commit, or none if a guard refuses one.
func (c *commit) addStep(ctx context.Context, step Step) (out Outcome, err error) {
	changes := step.Changes
	if c.hasJournal = step.Journal != 0; c.hasJournal {
		written, ok := c.txn.ReadJournal(step.Journal)
		if !ok {
			return Outcome{LacksJournal: true}, nil
		}
		if changes, out.Unexpected = step.coverWrites(written); out.Unexpected != "" {
			return out, nil
		}
	}
	if len(changes) > maxSharedKeys || changes[0].Guard != nil { // a guard reads its whole key, which may have any size
		c.txn.MarkLarge()
	}
	before := len(c.changes)
	for i := range changes {
		if isAllowed, err := c.addChange(ctx, &changes[i], &out); err != nil || !isAllowed {
			c.changes = c.changes[:before]
			return Outcome{Unexpected: out.Unexpected}, err
		}
	}
	out.Changed = len(c.changes) > before
	return out, nil
}

func (c *commit) addChange(ctx context.Context, change *Change, out *Outcome) (isAllowed bool, err error) {
	t, err := c.txn.At(change.Key)
	if err != nil {
		return false, err
	}
	state, err := t.Open(ctx)
	if err != nil {
		return false, err
	}
	now := state.Now.Time().UnixMilli()
	change.dropExpired(now)
	diff := comparison{Change: change, reader: t, hasTTL: state.TTL != 0, mayCut: state.MayCut}
	if err := diff.readKey(ctx, state.Kinds); err != nil || !diff.checkGuard(now, out) {
		return false, err
	}
	var cut []kv.Op
	if diff.cuts() {
		cut = []kv.Op{{Verb: message.VerbCut}}
	}
	items, own := diff.listOps()
	if ops := slices.Concat(cut, items, own); len(ops) > 0 {
		c.changes = append(c.changes, coordinator.Change{Key: change.Key, Ops: ops, Expiry: state.Own.Conclude(state.Now).ValueEnd()})
	}
	return true, nil
}

func (c *commit) storeChanges(ctx context.Context) error {
	c.txn.Drains = !slices.ContainsFunc(c.changes, func(change coordinator.Change) bool { return addsData(change.Ops) })
	switch {
	case len(c.changes) == 0: // the home still confirms the reads
		return nil
	case len(c.changes) == 1 && c.changes[0].Key == c.txn.Key: // the key may have no group
		return c.txn.Mutate(ctx, c.changes[0].Ops, coordinator.ReadSet{Expiry: c.changes[0].Expiry})
	}
	return c.txn.MutateAll(ctx, c.changes)
}
