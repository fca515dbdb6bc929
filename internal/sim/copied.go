package sim

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/kv"
)

// CopyField is a program: it reads a field, and writes another by what it has read.
const CopyField OpKind = "copy"

// buildCopied has clients set a field while programs read it, that write another field.
func (s *sceneBuilder) buildCopied() {
	for range 4 + s.rng.IntN(12) {
		at := s.between(0, 6*time.Second)
		for client := range 3 {
			kind := []OpKind{SetField, CopyField, CopyField}[client]
			o := s.addOp(at+s.between(0, 8*time.Millisecond), kind, s.rng.IntN(s.Nodes), 2)
			o.Client += client
			o.Context, o.Timeout = NoContext, s.between(time.Second, 5*time.Second)|1
			if kind == CopyField {
				o.Large = s.flipCoin() // it goes through all fields
			}
		}
	}
}

// copyField is the program. It answers what it has read, and when it had come to its end.
func copyField(ctx context.Context, t *coordinator.Turn, listing bool) ([]byte, error) {
	d := txn.New(t, t.Key, t.Clock)
	look := coordinator.Look{Key: t.Key, Items: []coordinator.Item{hashField(0)}}
	if listing {
		look.Items, look.Ranges = nil, []coordinator.Range{{Kind: kv.ItemHash, Limit: HashFields + 1}}
	}
	got, err := d.Look(ctx, look)
	if err != nil {
		return nil, err
	}
	if listing {
		got.Items = got.Pages[0].Items
	}
	read := "none"
	for _, i := range got.Items {
		if i.There && i.Name == hashField(0).Name {
			read = string(i.Data)
		}
	}
	to := coordinator.Item{Kind: kv.ItemHash, Name: "copy"}
	op := coordinator.Op{Verb: coordinator.VerbSet, Item: to, Value: []byte(read)}
	if _, err = d.Edit(ctx, coordinator.Edit{Key: t.Key, Ops: []coordinator.Op{op}}); err != nil {
		return nil, err
	}
	answer := fmt.Appendf(nil, "%d %s", time.Now().UnixNano(), read)
	t.Answers = [][]byte{answer}
	return answer, d.Commit(ctx)
}

// acceptCopy judges a program that was answered: what it has read must not have been replaced
// before it had come to its end.
func (a *attempt) acceptCopy(answer string) {
	w, r := a.client.w, a.op
	var at int64
	var read string
	if _, err := fmt.Sscan(answer, &at, &read); err != nil {
		w.violatef("reads", "#%d was answered %q", r.ID, answer)
		return
	}
	id, err := IDOfValue([]byte(read))
	if err != nil {
		id = -1
	}
	w.sched.Tracef("#%d has read #%d", r.ID, id)
	w.violations = append(w.violations, w.history.CheckCopy(r, id, time.Unix(0, at).Sub(w.sched.Start))...)
}

// CheckCopy checks a procedure that read the value of write id (-1 for no value) and finished at the given virtual time.
// No write that replaced this value may have been acknowledged before that time.
func (h *History) CheckCopy(r *Operation, id int, finished time.Duration) []Violation {
	for _, n := range h.fieldWrites(r.Key, 0) {
		if n.Kind != SetField || n.Outcome != OK || n.EndTime >= finished || n.ID == id || h.MayBeLost(n) {
			continue
		}
		if id < 0 || h.Op(id).End > 0 && h.Op(id).End < n.Begin {
			return []Violation{NewViolation("reads", "#%d wrote by what #%d had set, after #%d was acknowledged", r.ID, id, n.ID)}
		}
	}
	return nil
}
