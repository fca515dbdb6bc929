package rewind

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// step describes changes to the keys of one group that a node applies together.
type step struct {
	key            kv.Key // the first of them
	counts         Counts
	bytes          int  // an estimate of the node's work
	continuesGroup bool // the previous step must succeed first
}

func (s *step) encodeHeader() []byte {
	b := wire.AppendBool(kv.AppendKey(nil, s.key), s.continuesGroup)
	for _, n := range []int{s.bytes, s.counts.Overwritten, s.counts.Recreated, s.counts.Deleted} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return b
}

func decodeStep(entry []byte) (s step, changes []byte) {
	rd := wire.NewReader(entry)
	s = step{key: kv.ReadKey(rd), continuesGroup: rd.Bool(), bytes: int(rd.Uvarint())}
	s.counts = Counts{Overwritten: int(rd.Uvarint()), Recreated: int(rd.Uvarint()), Deleted: int(rd.Uvarint())}
	return s, rd.Rest()
}

// Sender sends encoded steps to a node's route /backup/rewind, and returns their outcomes.
type Sender func(ctx context.Context, body []byte) ([]schema.RewindStep, error)

// requestBytes limits the estimated size of the steps that share a request.
const requestBytes = 4 * partBytes

// Apply sends the plan's steps. It continues after a group has failed, and reports progress to done in keys.
func (p *Plan) Apply(ctx context.Context, send Sender, done func(keys int)) (Result, error) {
	a := &applier{send: send, done: done, out: p.Expected}
	a.out.Counts = Counts{}
	for offset := int64(0); offset < p.steps.Size(); {
		entry, next, err := p.steps.ReadEntry(offset)
		if err == nil {
			err = a.addStep(ctx, entry)
		}
		if err != nil {
			return a.out, err
		}
		offset = next
	}
	err := a.flush(ctx)
	return a.out, err
}

// applier collects steps into requests.
type applier struct {
	send Sender
	done func(keys int)
	out  Result

	queue []step
	body  []byte
	bytes int
	last  schema.RewindStep // the outcome of the step that was sent last
}

func (a *applier) addStep(ctx context.Context, entry []byte) error {
	s, changes := decodeStep(entry)
	s.bytes = max(s.bytes, len(changes))
	if s.continuesGroup || len(a.queue) == schema.MaxRewindSteps || a.bytes+s.bytes > requestBytes {
		if err := a.flush(ctx); err != nil {
			return err
		}
	}
	if s.continuesGroup && (a.last.Error != "" || a.last.Changed != "") {
		a.countKeys(s.counts)
		return nil
	}
	a.queue, a.body, a.bytes = append(a.queue, s), append(a.body, changes...), a.bytes+s.bytes
	return nil
}

const lostJournalReason = "the group's home has changed, or clients have written too many keys during the rewind: " +
	"if this persists, stop the clients, and add --writers-stopped"

func (a *applier) flush(ctx context.Context) error {
	if len(a.queue) == 0 {
		return nil
	}
	outcomes, err := a.send(ctx, a.body)
	if err != nil {
		return err
	}
	if len(outcomes) != len(a.queue) {
		return fmt.Errorf("the node reported %d outcomes for %d steps", len(outcomes), len(a.queue))
	}
	for i, s := range a.queue {
		if a.last = outcomes[i]; a.last.LacksJournal {
			a.out.LacksJournal, a.last.Error = true, lostJournalReason
		}
		for _, name := range a.last.Discarded {
			a.out.Discarded = append(a.out.Discarded, kv.Key{Bucket: s.key.Bucket, Name: string(name)})
		}
		if a.last.Error != "" {
			a.out.addFailure(s.key, errors.New(a.last.Error))
		} else if a.last.Changed != "" && len(a.out.Changed) < maxExamples {
			a.out.Changed = append(a.out.Changed, kv.Key{Bucket: s.key.Bucket, Name: string(a.last.Changed)})
		}
		a.countKeys(s.counts)
	}
	a.queue, a.body, a.bytes = nil, nil, 0
	return nil
}

// countKeys adds keys that share the last outcome to the result.
func (a *applier) countKeys(keys Counts) {
	switch {
	case a.last.Error != "":
		a.out.Failed += keys.Total()
	case a.last.Changed != "":
		a.out.Skipped += keys.Total()
	default:
		a.out.Add(keys)
	}
	a.done(keys.Total())
}
