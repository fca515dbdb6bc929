package sim

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/chunklist"
)

// ChangeList is a program: it pushes or pops at an end of a list, and is given the number of that change. The number says what
// the change is, so that each program can tell whether the list is what all changes before it have made.
const ChangeList OpKind = "shift"

// buildListed has clients of all nodes push and pop, while the owners of the list fail.
func (s *sceneBuilder) buildListed() {
	s.HomedKey = s.key + 1
	layout := initialView(s.Nodes).Newest()
	owners := layout.Owners(layout.Partition(s.Plan.Key(s.key).Hash()))
	s.Faults = append(s.Faults, Fault{At: s.start, For: 1, Kind: EnableHomes, Node: s.rng.IntN(s.Nodes)})
	s.start += time.Second
	shift := func(at time.Duration) {
		for client := range 3 {
			o := s.addOp(at+s.between(0, 8*time.Millisecond), ChangeList, s.rng.IntN(s.Nodes), 2)
			o.Client, o.Context, o.BucketDefaults, o.Timeout = o.Client+client, NoContext, true, s.between(time.Second, 5*time.Second)|1
		}
	}
	for range 6 + s.rng.IntN(10) {
		shift(s.between(0, 8*time.Second))
	}
	for range 2 { // the home is cut off in the middle of a change
		at := s.between(0, 7*time.Second)
		shift(at)
		at += s.between(0, 12*time.Millisecond)
		s.addFault(at, at+s.between(time.Second, 6*time.Second), []FaultKind{Isolate, Kill}[s.rng.IntN(2)], int(owners[0])-1, int(owners[1])-1)
	}
	s.addOwnerFaults(owners[:3])
}

// elementBytes has a chunk made of three elements.
const elementBytes = 1000

// listChange returns the change with a number: an element to push, or nil to pop.
func listChange(number uint64) (end chunklist.End, element []byte) {
	draw := Mix(number)
	if draw>>1%8 < 5 {
		element = fmt.Appendf(nil, "%-*d", elementBytes, number)
	}
	return draw&1 == 0, element
}

// listAfter returns the list after so many changes.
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

// listItem is the head of the list, or a chunk.
func listItem(number uint64) coordinator.Item {
	return coordinator.Item{Kind: kv.ItemList, Name: strconv.FormatUint(number, 16)}
}

// changeCount returns how many changes a list has had.
func changeCount(c *chunklist.Chain) uint64 {
	changes, _ := binary.Uvarint(c.Note)
	return changes
}

func openList(ctx context.Context, d *txn.Draft, key kv.Key) (*chunklist.Chain, error) {
	read := func(numbers []uint64) (records [][]byte, err error) {
		look := coordinator.Look{Key: key}
		for _, n := range numbers {
			look.Items = append(look.Items, listItem(n))
		}
		got, err := d.Look(ctx, look)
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

// tornList is the answer of a program that has found another list than the changes so far make.
const tornList = "torn"

// changeList is the program.
func changeList(ctx context.Context, t *coordinator.Turn) ([]byte, error) {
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
	t.Answers = [][]byte{strconv.AppendUint(nil, number, 10)}
	return t.Answers[0], storeList(ctx, d, t.Key, c)
}

func storeList(ctx context.Context, d *txn.Draft, key kv.Key, c *chunklist.Chain) error {
	edit := coordinator.Edit{Key: key}
	for _, r := range c.Changes() {
		op := coordinator.Op{Verb: coordinator.VerbSet, Item: listItem(r.Number), Value: r.Data}
		if r.Data == nil {
			op.Verb = coordinator.VerbRemove
		}
		edit.Ops = append(edit.Ops, op)
	}
	if _, err := d.Edit(ctx, edit); err != nil {
		return err
	}
	return d.Commit(ctx)
}

// CheckTornList judges the answer of a program that has found its list torn.
func (h *History) CheckTornList(r *Operation) []Violation {
	if h.SplitBrain || h.HomesEnabledAt == 0 || slices.ContainsFunc(h.numberRequests(r.Key), h.mayBeForgotten) {
		return nil
	}
	return []Violation{NewViolation("turns", "#%d has found a list that no order of the changes before it makes", r.ID)}
}

// isListKey reports whether a key has a list.
func (w *world) isListKey(key int) bool {
	return slices.ContainsFunc(w.plan.Ops, func(o Op) bool { return o.Key == key && o.Kind == ChangeList })
}

// listHeadAsNumber returns a look at the head of a list as one at the number of its changes.
func listHeadAsNumber(got coordinator.Looked) (coordinator.Looked, error) {
	c, err := chunklist.Open(got.Items[0].Data, nil)
	return coordinator.Looked{Own: coordinator.Shown{There: true, Data: strconv.AppendUint(nil, changeCount(c), 10)}}, err
}
