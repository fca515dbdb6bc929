package coordinator

import (
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// The search begins with an increment that only its coordinator has stored, and tries every sequence of a few further steps on
// three real coordinators. Each increment changes a counter, a hash field and a score. After each sequence, every kind of read
// runs on every majority, and must count each acknowledged increment once, and no increment twice. A delete or
// reset must remove each increment that was acknowledged before it.

var (
	searchedField = Item{Kind: kv.ItemHash, Name: "f"}
	searchedScore = Item{Kind: kv.ItemZSet, Name: "s"}
	searchedItems = []Item{{}, searchedField, searchedScore}
)

const (
	initialCount = 100
	searchedList = 2 // the most increments that a sum lists, so that one step can fill the list
)

// counterStep is one step of a history. A step that changes nothing returns false.
type counterStep struct {
	name string
	run  func(h *counterHistory) bool
}

// counterHistory is the state of one run of a history.
type counterHistory struct {
	w         *world
	retriedID kv.WriteID
	base      int                 // the number that the increments add to
	isAcked   map[kv.WriteID]bool // has every increment that was attempted
	wasAcked  map[kv.WriteID]bool // is isAcked at the latest delete or reset
	hasRetry  bool
	failure   string
}

func listCounterSteps() (steps []counterStep) {
	add := func(run func(h *counterHistory) bool, format string, args ...any) {
		steps = append(steps, counterStep{fmt.Sprintf(format, args...), run})
	}
	for i := range 3 {
		for k := range 3 {
			if i == k {
				continue
			}
			add(func(h *counterHistory) bool { return h.retry(i, k, nodeFault{}) }, "retry at %d without %d", i, k)
			add(func(h *counterHistory) bool { return h.increment(i, k, nodeFault{}, h.w.writeID(), true) }, "add at %d without %d", i, k)
			add(func(h *counterHistory) bool { return h.copyRecords(i, k, false) }, "copy the counters from %d to %d", i, k)
			add(func(h *counterHistory) bool { return h.copyRecords(i, k, true) }, "copy the receipts from %d to %d", i, k)
		}
		add(func(h *counterHistory) bool { return h.retry(i, 0, storesFail) }, "retry at %d, which only it stores", i)
		add(func(h *counterHistory) bool { return h.increment(i, -1, nodeFault{}, h.w.writeID(), true) }, "add at %d", i)
		add(func(h *counterHistory) bool { return h.readWithout(i, isDown) }, "read without %d", i)
	}
	for _, pair := range [][2]int{{1, 0}, {1, 2}, {0, 2}} {
		i, k := pair[0], pair[1]
		add(func(h *counterHistory) bool { return h.replace(i, k, remove) }, "delete at %d without %d", i, k)
		add(func(h *counterHistory) bool { return h.replace(i, k, setToZero) }, "reset at %d without %d", i, k)
		add(func(h *counterHistory) bool { return h.fillList(i, k) }, "fill the list at %d without %d", i, k)
	}
	add(func(h *counterHistory) bool { return h.readWithout(0, isSuspected) }, "read")
	return steps
}

var (
	isDown      = nodeFault{refused: true, suspected: true}
	isSuspected = nodeFault{suspected: true} // a read takes its majority from the others, but can reach the node
	storesFail  = nodeFault{reject: errConnLost}
)

// setFaults gives the node special its fault, leaves the node healthy without one, and gives the remaining nodes the fault others.
func (h *counterHistory) setFaults(special int, fault nodeFault, healthy int, others nodeFault) {
	h.w.sleep(2 * time.Second) // the previous step's messages arrive, and its faults are forgotten
	for i, n := range h.w.nodes {
		switch i {
		case healthy:
			n.setFault(nodeFault{})
		case special:
			n.setFault(fault)
		default:
			n.setFault(others)
		}
	}
}

func (h *counterHistory) retry(at, down int, others nodeFault) bool {
	h.hasRetry = true
	return h.increment(at, down, others, h.retriedID, false)
}

// fillList makes increments without an attempt number, which count as retries.
func (h *counterHistory) fillList(at, down int) bool {
	for range searchedList {
		h.increment(at, down, nodeFault{}, h.w.writeID(), false)
	}
	return true
}

func setToZero(item Item) Op { return set(item, "0") }

// replace deletes or resets the counters.
func (h *counterHistory) replace(at, down int, op func(Item) Op) bool {
	h.setFaults(down, isDown, at, nodeFault{})
	if _, err := h.mutate(at, op, h.w.writeID(), true); err != nil {
		h.failf("the delete or reset returns %v", err)
	}
	h.base, h.wasAcked = 0, maps.Clone(h.isAcked)
	return true
}

// mutate makes one attempt to apply an operation to each counter.
func (h *counterHistory) mutate(at int, op func(Item) Op, id kv.WriteID, isFirst bool) (PutResult, error) {
	n := h.w.nodes[at]
	m := Mutation{Options: Options{N: 3, R: Quorum, W: Quorum, Timeout: time.Second}, Key: cart, WriteID: id, FirstAttempt: isFirst}
	for _, item := range searchedItems {
		m.Ops = append(m.Ops, op(item))
	}
	return n.ServeForward(h.w.t.Context(), message.ForwardRequest{
		Fence: message.Fence{Digest: n.View().Digest()}, Put: m.ToPut(), IsFirstAttempt: isFirst,
	})
}

// increment makes one attempt at the given node, and checks the numbers that it returns.
func (h *counterHistory) increment(at, down int, others nodeFault, id kv.WriteID, isFirst bool) bool {
	h.setFaults(down, isDown, at, others)
	done, err := h.mutate(at, func(item Item) Op { return add(item, 1) }, id, isFirst)
	if (err != nil) != (others == storesFail) {
		h.failf("the increment returns %v", err)
	}
	h.isAcked[id] = h.isAcked[id] || err == nil
	for _, op := range done.Ops {
		h.checkNumber("the increment", op.Number.String(), h.hasOnlyReceipt(down)) // the write is stored, so it cannot be refused
	}
	return true
}

// copyRecords merges either the counters or the receipts of one node into another, as a repair does.
func (h *counterHistory) copyRecords(from, to int, receipts bool) (hasChanged bool) {
	h.setFaults(-1, nodeFault{}, -1, nodeFault{})
	for slot, r := range h.w.nodes[from].copyDisk() {
		if (slot.Key.Kind == kv.ItemReceipt) != receipts || h.w.nodes[to].record(slot.Key).Covers(r) {
			continue
		}
		hasChanged = true
		req := message.StoreRequest{Key: slot.Key, Record: kv.AppendRecord(nil, r), Extra: new(message.StoreExtra)}
		if err := h.w.nodes[to].storeAtomically(req); err != nil {
			h.failf("the repair returns %v", err)
		}
	}
	return hasChanged
}

// readWithout reads through each of the other nodes.
func (h *counterHistory) readWithout(out int, fault nodeFault) bool {
	h.setFaults(out, fault, -1, nodeFault{})
	down := -1
	if fault == isDown {
		down = out
	}
	for i, n := range h.w.nodes {
		if i != out {
			h.checkReads(n, fmt.Sprintf(" at %d without %d", i, out), down)
		}
	}
	return h.hasRetry // before that, a read leaves nothing in a node's cache
}

// checkReads runs every kind of read. The shortcuts come first, before the others have filled the node's cache.
func (h *counterHistory) checkReads(n *node, where string, down int) {
	ctx := h.w.t.Context()
	check := func(name string, data []byte, err error) {
		if err == nil {
			h.checkNumber(name+where, string(data), false)
		} else if !h.hasOnlyReceipt(down) || !strings.Contains(err.Error(), "would count twice") {
			h.failf("%s%s returns %v", name, where, err)
		}
	}
	checkValues := func(name string, values []Value, err error) {
		if len(values) == 0 {
			check(name, nil, err)
		}
		for _, v := range values {
			check(name, v.Data, err)
		}
	}
	hasMore := func(o *node) bool { return !o.currentFault().suspected && !n.record(cart).Covers(o.record(cart)) }
	if !slices.ContainsFunc(h.w.nodes, hasMore) {
		if got, err := n.reader.GetFromRecord(ctx, cart, bucket.Siblings, n.record(cart), 0); err == nil {
			checkValues("a listing", got.Values, nil)
		}
	}
	batch := []*Request{{Query: Query{Key: cart}}, {Query: Query{Key: cart, Items: searchedItems[1:]}}}
	n.Batch(ctx, batch)
	got, getErr := n.Get(ctx, Get{Key: cart})
	page, pageErr := n.Query(ctx, Query{Key: cart, Ranges: []Range{{Kind: kv.ItemHash, Limit: 10}}})
	members, _, scoreErr := n.ByScore(ctx, ScoreQuery{Key: cart, Scores: kv.Scores{To: 2 * initialCount, Limit: 10}})
	check("a batch", batch[0].QueryResult.Own.Data, batch[0].Err)
	checkValues("a get", got.Values, getErr)
	var batchedField, field, score []byte
	if batch[1].Err == nil {
		batchedField = batch[1].QueryResult.Items[0].Data
	}
	for _, p := range page.Pages {
		for _, item := range p.Items {
			field = item.Data
		}
	}
	for _, member := range members {
		score = []byte(member.Score.String())
	}
	check("a field in a batch", batchedField, batch[1].Err)
	check("a page of fields", field, pageErr)
	check("a page of scores", score, scoreErr)
}

// checkNumber takes a missing counter for 0.
func (h *counterHistory) checkNumber(source, number string, mayBeHigher bool) {
	least, most := h.base, h.base
	for id, isAcked := range h.isAcked {
		wasAcked, wasAttempted := h.wasAcked[id]
		if isAcked && !wasAttempted {
			least++
		}
		if !wasAcked {
			most++
		}
	}
	if n, _ := strconv.Atoi(number); n < least || (n > most && !mayBeHigher) {
		h.failf("%s returns %q, want %d to %d", source, number, least, most)
	}
}

// hasOnlyReceipt reports whether only the given node knows the write ID of an attempt that the others have copied. They cannot
// cancel that attempt while the node is down, so reads may fail.
func (h *counterHistory) hasOnlyReceipt(down int) bool {
	if down < 0 {
		return false
	}
	var counter, receipt kv.Record
	for i, n := range h.w.nodes {
		if i != down {
			counter, receipt = counter.Merge(n.record(cart)), receipt.Merge(n.record(cart.Receipt(h.retriedID)))
		}
	}
	return slices.ContainsFunc(h.w.nodes[down].record(cart.Receipt(h.retriedID)).Increments(), func(i kv.Increment) bool {
		return counter.Clock.Covers(i.Dot) && !slices.Contains(receipt.Increments(), i)
	})
}

func (h *counterHistory) failf(format string, args ...any) {
	if h.failure == "" {
		h.failure = fmt.Sprintf(format, args...)
	}
}

func newCounterHistory(w *world) *counterHistory {
	for _, n := range w.nodes {
		n.writer.MaxListedIncrements = searchedList
	}
	return &counterHistory{w: w, retriedID: w.writeID(), base: initialCount, isAcked: make(map[kv.WriteID]bool)}
}

// beginCounterHistory returns a history in which node 0 has stored an increment that has reached no other node. initial holds the
// records with which each node begins.
func beginCounterHistory(w *world, initial []map[kv.Slot]kv.Record) *counterHistory {
	w.sleep(time.Second) // the previous history's messages arrive
	for i, n := range w.nodes {
		n.replaceDisk(initial[i])
		n.restart()
		n.takeReports()
	}
	h := newCounterHistory(w)
	h.increment(0, -1, storesFail, h.retriedID, true)
	return h
}

func setInitialCounts(w *world) (disks []map[kv.Slot]kv.Record) {
	for _, item := range searchedItems {
		mustMutate(w.t, w.nodes[0], set(item, strconv.Itoa(initialCount)))
	}
	w.sleep(time.Second)
	for _, n := range w.nodes {
		disks = append(disks, n.copyDisk())
	}
	return disks
}

// searchCounterHistories checks every history of up to depth steps, shortest first, and returns how many it has checked. It divides the
// longest ones into parts, and checks only one part.
func searchCounterHistories(w *world, depth, part, parts int) (count int) {
	initial, steps, level := setInitialCounts(w), listCounterSteps(), [][]counterStep{nil}
	for length := 1; length <= depth; length++ {
		var next [][]counterStep
		for i, prefix := range level {
			for _, last := range steps {
				history := append(slices.Clip(prefix), last)
				isRetry := func(s counterStep) bool { return strings.HasPrefix(s.name, "retry") }
				if length == depth && (i%parts != part || !slices.ContainsFunc(history, isRetry)) {
					continue
				}
				if checkCounterHistory(beginCounterHistory(w, initial), history) {
					next, count = append(next, history), count+1
				}
			}
		}
		level = next
	}
	return count
}

// checkCounterHistory runs a history and the reads after it. It returns false if the last step changes nothing.
func checkCounterHistory(h *counterHistory, history []counterStep) (hasChanged bool) {
	names := make([]string, 0, len(history))
	for _, step := range history {
		names, hasChanged = append(names, step.name), step.run(h)
	}
	for _, fault := range []nodeFault{isDown, isSuspected} {
		for out := range 3 {
			if hasChanged && h.hasRetry {
				h.readWithout(out, fault)
			}
		}
	}
	if h.failure != "" {
		h.w.t.Fatalf("after an increment that only node 0 has stored, and\n  %s\n%s", strings.Join(names, "\n  "), h.failure)
	}
	return hasChanged
}

func TestEveryCounterHistory(t *testing.T) {
	t.Parallel()
	depth, parts := 2, 1
	if trials.All() {
		depth, parts = 3, min(4, runtime.GOMAXPROCS(0)) // together they need half an hour of CPU time
	}
	for part := range parts {
		t.Run(strconv.Itoa(part), func(t *testing.T) {
			t.Parallel()
			runWorld(t, 3, func(w *world) { t.Logf("%d histories", searchCounterHistories(w, depth, part, parts)) })
		})
	}
}
