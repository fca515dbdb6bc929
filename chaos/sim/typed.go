package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/merkle"
	"github.com/starling-kv/starling/node/storage"
)

func (a *attempt) buildTypedRequest() func(*coordinator.Coordinator) result {
	r, key := a.op, a.put.Key
	if r.Kind == plan.TakeNumber || r.Kind == plan.ChangeList {
		return a.buildProcedureRequest()
	}
	if r.Kind == plan.Query {
		look := queryAll(key)
		look.Options = r.Options()
		return func(c *coordinator.Coordinator) (res result) {
			if isBatched(r) {
				one := &coordinator.Request{Query: look}
				c.Batch(context.Background(), []*coordinator.Request{one})
				res.query, res.err = one.QueryResult, one.Err
				return res
			}
			res.query, res.err = c.Query(context.Background(), look)
			return res
		}
	}
	if r.Kind == plan.PutNumber {
		put := coordinator.Put{Key: key, Options: r.Options(), WriteID: r.WriteID, Value: strconv.AppendInt(nil, plan.BaseNumber, 10)}
		return func(c *coordinator.Coordinator) (res result) {
			res.write, res.err = c.Put(context.Background(), put)
			return res
		}
	}
	op := map[plan.OpKind]coordinator.Op{
		plan.AddToCounter: {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1 << (2 * r.Slot)}},
		plan.SetField:     {Verb: coordinator.VerbSet, Item: hashField(r.Slot), Value: r.Value()},
		plan.RemoveField:  {Verb: coordinator.VerbRemove, Item: hashField(r.Slot)},

		plan.Increment: {Verb: coordinator.VerbAdd, Amount: kv.Number{Whole: 1}, Whole: true},
	}[r.Kind]
	edit := coordinator.Mutation{Key: key, Options: r.Options(), WriteID: r.WriteID, Ops: []coordinator.Op{op}}
	edit.FirstAttempt = a.client.w.plan.HasDevices && a.isMarkedFirst()
	return func(c *coordinator.Coordinator) (res result) {
		if isBatched(r) {
			edit.Precondition = coordinator.PreconditionAny
			one := &coordinator.Request{IsMutation: true, Mutation: edit}
			c.Batch(context.Background(), []*coordinator.Request{one})
			res.write.Acked, res.write.Ops, res.err = one.MutationResult.Acked, one.MutationResult.Ops, one.Err
			return res
		}
		done, err := c.Mutate(context.Background(), edit)
		res.write.Acked, res.write.Ops, res.err = done.Acked, done.Ops, err
		return res
	}
}

// isBatched reports whether an operation uses the coordinator's API for batched requests. Every second
// operation does.
func isBatched(r *check.Operation) bool { return r.ID%2 == 1 }

func hashField(i int) coordinator.Item {
	return coordinator.Item{Kind: kv.ItemHash, Name: "f" + strconv.Itoa(i)}
}

func queryAll(key kv.Key) coordinator.Query {
	l := coordinator.Query{Key: key}
	for i := range plan.HashFields {
		l.Items = append(l.Items, hashField(i))
	}
	return l
}

func (a *attempt) acceptTyped(res result) {
	w, r := a.client.w, a.op
	if r.Kind == plan.Query {
		w.checkQueryResult(r, res.query)
		return
	}
	if res.procedure == tornList {
		r.Outcome = check.Failed
		w.violations = append(w.violations, w.history.CheckTornList(r)...)
		return
	}
	if r.Kind.TakesNumber() {
		if r.Kind != plan.Increment {
			r.Number, _ = strconv.ParseUint(res.procedure, 10, 64)
		} else {
			r.Number = uint64(res.write.Ops[0].Number.Whole)
		}
		w.sched.Tracef("#%d was given %d", r.ID, r.Number)
		w.violations = append(w.violations, w.history.CheckNumber(r)...)
		return
	}
	r.Acked = res.write.Acked
}

// isTypedKey reports whether the plan uses key k for counters, hash fields or atomic read-modify-writes,
// rather than for plain values.
func (w *world) isTypedKey(k int) bool {
	return slices.ContainsFunc(w.plan.Ops, func(o plan.Op) bool { return o.Key == k && o.Kind.IsTyped() })
}

// checkTypedKey reads the counter and hash fields of key k through every member, after all faults have ended,
// and checks the results.
func (w *world) checkTypedKey(k int) {
	for _, m := range w.members() {
		var got coordinator.QueryResult
		var err error
		w.runAndWait(fmt.Sprintf("final look at k%d", k), func() {
			l := queryAll(w.key(k))
			l.R = coordinator.All
			if w.isListKey(k) {
				l.Items = []coordinator.Item{listItem(0)}
			}
			if got, err = m.process.Coordinator().Query(context.Background(), l); err == nil && w.isListKey(k) {
				got, err = listHeadAsNumber(got)
			}
		})
		if err != nil {
			w.violatef("availability", "k%d: a query through %s failed on a healed cluster: %v", k, m.name, err)
			continue
		}
		w.checkQueryResult(&check.Operation{Op: plan.Op{Key: k, Kind: plan.Query, N: 3, R: 3}, Begin: w.history.NextSeq()}, got)
	}
}

// checkQueryResult stores the counter and the hash fields that a query returned in r, and checks them.
func (w *world) checkQueryResult(r *check.Operation, got coordinator.QueryResult) {
	h := w.history
	if got.Own.Exists {
		sum, err := strconv.ParseUint(string(got.Own.Data), 10, 64)
		if err != nil {
			w.violatef("set", "query #%d shows the malformed counter %q", r.ID, got.Own.Data)
		}
		r.Number = sum
	}
	if h.HasNumberRequests(r.Key) {
		w.violations = append(w.violations, h.CheckNumber(r)...)
		return
	}
	r.Result = nil
	for i, shown := range got.Items {
		r.Fields[i] = -1
		if !shown.Exists {
			continue
		}
		id, err := plan.IDOfValue(shown.Data)
		if err != nil || h.Op(id) == nil {
			w.violatef("set", "query #%d shows a value that was never written: %.40q", r.ID, shown.Data)
			continue
		}
		r.Fields[i], r.Result = id, r.Result.With(id)
	}
	w.sched.Tracef("#%d looked: %x %v", r.ID, r.Number, r.Fields)
	if isFinal := r.End == 0; !isFinal && len(h.CheckQuery(r)) > 0 {
		r.Duplicates = w.sumDuplicates(w.key(r.Key))
	}
	w.violations = append(w.violations, h.CheckQuery(r)...)
}

// sumDuplicates returns how much the retries of increments have added to a counter, according to the receipts on all
// disks. A replica cancels a duplicate only once it has the receipts of both attempts. A repair can copy the counter
// without its receipt, so the only copy of that may be on a node that is down.
func (w *world) sumDuplicates(counter kv.Key) (sum uint64) {
	receipts := make(map[kv.Key]kv.Record)
	collect := func(key kv.Key, r kv.Record, _ uint64) error {
		if of, _, ok := key.Received(); ok && of == counter {
			receipts[key] = receipts[key].Merge(r)
		}
		return nil
	}
	for _, m := range w.machines {
		_ = m.inspectStore(func(s *storage.Store) error { // an unreadable receipt excuses nothing
			return s.ScanLeaves(uint16(w.view.Partition(counter.Hash())), 0, merkle.Leaves-1, kv.Key{}, collect)
		})
	}
	for _, r := range receipts {
		if attempts := r.Increments(); len(attempts) > 1 {
			sum += uint64(len(attempts)-1) * uint64(attempts[0].Amount.Whole)
		}
	}
	return sum
}

// inspectStore calls read with the machine's store. If the node is down, it opens a copy of the disk.
func (m *machine) inspectStore(read func(*storage.Store) error) error {
	if m.process != nil {
		return read(m.process.Store())
	}
	s, err := storage.Open(m.disk.Clone().Open(), storage.Options{Random: random.NewStream(m.disk.Seed).Next, Now: m.clock.now})
	if err != nil {
		return err
	}
	return errors.Join(read(s), s.Close())
}

// typedKeys reports for each key of the plan whether it holds counters, hash fields or lists, rather than
// plain values.
func (w *world) typedKeys() map[kv.Key]bool {
	typed := make(map[kv.Key]bool)
	for k := range w.plan.Keys {
		typed[w.key(k)] = w.isTypedKey(k)
	}
	return typed
}
