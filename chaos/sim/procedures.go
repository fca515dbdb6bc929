package sim

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/chunklist"
	"github.com/starling-kv/starling/kv"
)

// procedureRunner runs the simulation's procedures (functions that execute atomically at one replica) on
// every node. The request body selects the procedure.
type procedureRunner struct{}

// Run implements [coordinator.Runner].
func (procedureRunner) Run(ctx context.Context, t *coordinator.Txn, bodies [][]byte) ([][]byte, error) {
	do := takeNumber
	if string(bodies[0]) == string(plan.ChangeList) {
		do = changeList
	}
	answer, err := do(ctx, t)
	return [][]byte{answer}, err
}

// takeNumber implements [plan.TakeNumber]. It reads a number, and stores and returns the next one. If the
// cluster failed to run it atomically, two calls could return the same number.
func takeNumber(ctx context.Context, t *coordinator.Txn) ([]byte, error) {
	got, err := t.Open(ctx)
	if err != nil {
		return nil, err
	}
	own, _ := coordinator.EntryOf("", got.Own, bucket.LWW, 0)
	last, _ := strconv.Atoi(string(own.Data))
	number := strconv.AppendInt(nil, int64(last)+1, 10)
	t.Replies = [][]byte{number}
	return number, t.Mutate(ctx, []coordinator.Op{{Verb: coordinator.VerbSet, Value: number}}, coordinator.ReadSet{Expiry: got.Own.ValueEnd()})
}

func (a *attempt) buildProcedureRequest() func(*coordinator.Coordinator) result {
	p := coordinator.Procedure{Options: a.op.Options(), Key: a.put.Key}
	if a.op.Kind == plan.ChangeList {
		p.Body = []byte(plan.ChangeList)
	}
	return func(c *coordinator.Coordinator) (res result) {
		got, err := c.Run(context.Background(), p)
		res.procedure, res.err = string(got), err
		return res
	}
}

// elementBytes is the size of a list element. It is chosen so that a chunk of the list holds three elements.
const elementBytes = 1000

// listChange returns the change with the given sequence number: the side of the list, and the element to push
// there, or nil for a pop.
func listChange(number uint64) (end chunklist.End, element []byte) {
	draw := random.Mix(number)
	if draw>>1%8 < 5 {
		element = fmt.Appendf(nil, "%-*d", elementBytes, number)
	}
	return draw&1 == 0, element
}

// listAfter returns the expected contents of the list after the given number of changes.
func listAfter(changes uint64) (list [][]byte) {
	for number := range changes {
		switch end, element := listChange(number + 1); {
		case element != nil && end == chunklist.Back:
			list = append(list, element)
		case element != nil:
			list = slices.Insert(list, 0, element)
		case len(list) == 0:
		case end == chunklist.Back:
			list = list[:len(list)-1]
		default:
			list = list[1:]
		}
	}
	return list
}

// listItem returns the collection item that stores the list's chunk with the given number. Number 0 is the
// list's header record.
func listItem(number uint64) coordinator.Item {
	return coordinator.Item{Kind: kv.ItemList, Name: strconv.FormatUint(number, 16)}
}

// changeCount returns the number of changes made to a list, which changeList stores in the list's header
// record.
func changeCount(c *chunklist.List) uint64 {
	changes, _ := binary.Uvarint(c.Note)
	return changes
}

func openList(ctx context.Context, d *txn.WriteBuffer, key kv.Key) (*chunklist.List, error) {
	read := func(numbers []uint64) (records [][]byte, err error) {
		look := coordinator.Query{Key: key}
		for _, n := range numbers {
			look.Items = append(look.Items, listItem(n))
		}
		got, err := d.Query(ctx, look)
		for _, item := range got.Items {
			records = append(records, item.Data)
		}
		return records, err
	}
	head, err := read([]uint64{0})
	if err != nil {
		return nil, err
	}
	return chunklist.Open(head[0], read)
}

// tornList is the reply of changeList if the list's contents do not match the pushes and pops made so far.
const tornList = "torn"

// changeList implements [plan.ChangeList]. It verifies the whole list, applies the next push or pop, and
// returns the sequence number of that change.
func changeList(ctx context.Context, t *coordinator.Txn) ([]byte, error) {
	d := txn.New(t, t.Key, t.Clock)
	c, err := openList(ctx, d, t.Key)
	if err != nil {
		return nil, err
	}
	number := changeCount(c) + 1
	all, err := c.Pop(chunklist.Front, c.Len())
	if err != nil {
		return nil, err
	}
	if !slices.EqualFunc(all, listAfter(number-1), bytes.Equal) {
		return []byte(tornList), nil
	}
	if c, err = openList(ctx, d, t.Key); err != nil {
		return nil, err
	}
	if end, element := listChange(number); element != nil {
		err = c.Push(end, element)
	} else {
		_, err = c.Pop(end, 1)
	}
	if err != nil {
		return nil, err
	}
	c.Note = binary.AppendUvarint(nil, number)
	t.Replies = [][]byte{strconv.AppendUint(nil, number, 10)}
	return t.Replies[0], storeList(ctx, d, t.Key, c)
}

func storeList(ctx context.Context, d *txn.WriteBuffer, key kv.Key, c *chunklist.List) error {
	edit := coordinator.Mutation{Key: key}
	for _, r := range c.Changes() {
		op := coordinator.Op{Verb: coordinator.VerbSet, Item: listItem(r.Number), Value: r.Data}
		if r.Data == nil {
			op.Verb = coordinator.VerbRemove
		}
		edit.Ops = append(edit.Ops, op)
	}
	if _, err := d.Mutate(ctx, edit); err != nil {
		return err
	}
	return d.Commit(ctx)
}

// isListKey reports whether the plan stores a list under the key.
func (w *world) isListKey(key int) bool {
	return slices.ContainsFunc(w.plan.Ops, func(o plan.Op) bool { return o.Key == key && o.Kind == plan.ChangeList })
}

// listHeadAsNumber takes the result of reading a list's header record, and converts it into a result whose
// value is the number of changes made to the list.
func listHeadAsNumber(got coordinator.QueryResult) (coordinator.QueryResult, error) {
	c, err := chunklist.Open(got.Items[0].Data, nil)
	return coordinator.QueryResult{Own: coordinator.Entry{Exists: true, Data: strconv.AppendUint(nil, changeCount(c), 10)}}, err
}
