package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

// removeAtOnce is how many items one step of [Coordinator.Clear] removes. Each owner
// stores them at once, and other writes wait meanwhile.
const removeAtOnce = 250

// finishEdit has the key's end go along with its last item, which e may have removed.
func (c *Coordinator) finishEdit(ctx context.Context, e Edit, done Edited, err error) (Edited, error) {
	if err == nil && mayEmptyKey(e, done) {
		err = c.clearExpiry(ctx, e, done.Ends)
	}
	return done, err
}

// clearExpiry takes away that the key ends at ends, if nothing stands under it any more: what
// comes next does not end with what went. e is the edit that may have removed the last.
func (c *Coordinator) clearExpiry(ctx context.Context, e Edit, ends int64) error {
	kinds, err := c.Stands(ctx, e.Options, e.Key)
	if err == nil && len(kinds) == 0 {
		_, err = c.applyEdit(ctx, Edit{Options: e.Options, Key: e.Key, Ops: []Op{{Verb: VerbSettle, Ends: ends}}})
	}
	return message.WithOutcome(err, kv.Unknown) // what e asked for is done
}

// Expire lets a key end after a time, with all that stands under it by then; 0: never. It
// returns the end, as records hold it. Where nothing stands, nothing is written, and the
// error is that of a key without a value. The operations of e are not looked at.
func (c *Coordinator) Expire(ctx context.Context, e Edit, after time.Duration) (ends int64, err error) {
	if after != 0 && (after < MinTTL || after > MaxTTL) {
		return 0, message.BadRequest("a time to live is %v to 10 years, not %v", MinTTL, after)
	}
	kinds, err := c.Stands(ctx, e.Options, e.Key)
	switch {
	case err != nil:
		return 0, message.WithOutcome(err, kv.NotApplied)
	case len(kinds) == 0:
		return 0, &kv.Error{Code: kv.CodeNotFound, Outcome: kv.NotApplied, Message: "nothing stands under the key that could end"}
	}
	if after != 0 {
		ends = c.Clock.EndAfter(after)
	}
	e.Ops = []Op{{Verb: VerbExpire, Ends: ends}}
	_, err = c.applyEdit(ctx, e)
	return ends, err
}

// Clear removes all that stands under a key of the given kinds, step by step, and returns
// how much that was. Kind 0 is the key's value, which should go last. A clear that failed
// can be repeated. The operations of e are not looked at, and its timeout bounds each step.
func (c *Coordinator) Clear(ctx context.Context, e Edit, kinds ...kv.ItemKind) (removed int, err error) {
	if len(kinds) > 2 { // to ask what there is saves looking for each
		there, err := c.Stands(ctx, e.Options, e.Key)
		if err != nil {
			return 0, message.WithOutcome(err, kv.NotApplied)
		}
		kinds = slices.DeleteFunc(slices.Clone(kinds), func(k kv.ItemKind) bool { return k != 0 && !slices.Contains(there, k) })
	}
	s := &clearing{Coordinator: c, edit: e}
	for _, kind := range kinds {
		if kind == 0 {
			err = s.remove(ctx, []Op{{Verb: VerbRemove}})
		} else {
			err = s.removeItems(ctx, kind)
		}
		if err != nil {
			return s.removed, s.partialError(err)
		}
	}
	if s.ends != 0 {
		err = c.clearExpiry(ctx, e, s.ends)
	}
	return s.removed, err
}

// clearing is one call of [Coordinator.Clear].
type clearing struct {
	*Coordinator

	edit    Edit
	removed int
	ends    int64 // when the key ends, as of the last step
}

// removeItems removes the items of a kind. It looks at each name once: who adds while it goes on
// may be overtaken or not.
func (s *clearing) removeItems(ctx context.Context, kind kv.ItemKind) error {
	for from := ""; ; {
		got, err := s.Look(ctx, Look{
			Options: s.edit.Options, Key: s.edit.Key, NoValues: true, Ranges: []Range{{Kind: kind, From: from, Limit: MaxRange}},
		})
		if err != nil {
			return message.WithOutcome(err, kv.NotApplied)
		}
		for some := range slices.Chunk(got.Pages[0].Items, removeAtOnce) {
			ops := make([]Op, len(some))
			for i := range some {
				ops[i] = Op{Verb: VerbRemove, Item: Item{Kind: kind, Name: some[i].Name}}
			}
			if err := s.remove(ctx, ops); err != nil {
				return err
			}
		}
		if from = got.Pages[0].Next; from == "" {
			return nil
		}
	}
}

func (s *clearing) remove(ctx context.Context, ops []Op) error {
	s.edit.Ops = ops
	done, err := s.Coordinator.applyEdit(ctx, s.edit)
	if err != nil {
		return err
	}
	for _, op := range done.Ops {
		if op.Was {
			s.removed++
		}
	}
	s.ends = done.Ends
	return nil
}

// partialError is the error of a clear that may have removed something.
func (s *clearing) partialError(err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok || s.removed == 0 {
		return err
	}
	some := *e
	some.Outcome = kv.Unknown
	some.Message = fmt.Sprintf("%d items are removed, repeat the request for the rest: %s", s.removed, e.Message)
	return &some
}

// mayEmptyKey reports whether the edit may have removed the last item of a key that has an end.
func mayEmptyKey(e Edit, done Edited) bool {
	return done.Ends != 0 && slices.ContainsFunc(e.Ops, func(op Op) bool { return op.Verb == VerbRemove })
}
