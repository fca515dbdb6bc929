package coordinator

import (
	"context"
	"errors"
	"time"

	"github.com/starling-kv/starling/kv"
)

// In a bucket with homes one owner decides what becomes of a key: its home, the first owner in
// the order of the layout that can be reached. So no two clients are given one number, and one
// alone is told that it has taken a job. No clock and no lease is needed for that:
//
//   - A home has a number, higher than all that it has heard of, which its requests carry. An owner
//     refuses lower ones than it has heard of, from before its answer on.
//   - The home first learns what a quorum holds of a key, and then decides alone. Records name the
//     home that wrote them: of two the later one's holds.
//   - An answer rests on what a quorum has stored. If it changes nothing, a quorum says that it
//     knows no later home.
//   - After a request of which it is not known what became of it, the home takes a new number, and
//     learns everything again.

var (
	// errTurn asks that a request has the key to itself: its answer rests on more than it stores.
	errTurn = errors.New("the request must be alone with its key")
	// errGroup says that changes may be on their way to the key from that of its group.
	errGroup = errors.New("the home does not know the group of the key")
	// errDeposed says that a later home was heard of before anything was done.
	errDeposed = MarkNotRun(errors.New("another node has become the home of the key meanwhile"))
)

// rivals begins the message of a home that was deposed while it was at a request. Senders go by it.
const rivals = "several nodes take themselves for the home of the key"

var errRivals = &kv.Error{
	Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
	Message: rivals + ": the network between them may be cut in part; try again",
}

// maxTerms bounds how often one request takes a new number. Two nodes that both take themselves
// for the home depose each other until one hears that the other can be reached.
const maxTerms = 5

// decision is a request at the home of its key.
type decision struct {
	*Coordinator

	pl     plan
	key    kv.Key // without an item
	alone  bool   // no other request is at the key
	seats  seats
	place  uint64 // among the requests that came to this home
	number uint64 // of this node as the home
	knows  bool   // this node holds all that was ever answered about the key

	deposed bool // an owner has refused a write for a later home
}

// atHome has this node decide about a key as its home. do may be called again if it has done
// nothing.
func (c *Coordinator) atHome(ctx context.Context, pl plan, key kv.Key, alone bool, do func(*decision) error) error {
	d := &decision{Coordinator: c, pl: pl, key: key.Own(), alone: alone, place: c.homes.came.Add(1)}
	for terms := 0; ; {
		shared := !d.alone
		err := d.once(ctx, do)
		switch {
		case errors.Is(err, errTurn) && shared:
			d.alone = true
		case errors.Is(err, errGroup):
			if err := c.learnGroup(ctx, pl, key); err != nil {
				return err
			}
			terms++
		case !errors.Is(err, errDeposed):
			return err
		case terms == maxTerms || ctx.Err() != nil:
			return errRivals
		default:
			terms++
		}
	}
}

func (d *decision) once(ctx context.Context, do func(*decision) error) (err error) {
	if d.seats, err = d.homes.enter(ctx, d.key, d.alone); err != nil {
		return err
	}
	defer func() { d.homes.exit(d.seats) }()
	if d.number, err = d.homes.term(ctx, d); err != nil {
		return beforeWrite(err)
	}
	if d.Turn != nil {
		d.Turn(d.place)
	}
	if !d.homes.learntGroup(d.key, d.number) {
		return errGroup
	}
	d.knows = d.homes.learnt(d.pl.partition, d.key, d.number)
	if d.alone { // else the record itself tells, in the step that writes it
		if err := d.learn(ctx); err != nil {
			return d.heard(err)
		}
	}
	return d.heard(do(d))
}

// isAlone reports whether no other request is at the key, and keeps others off from then on. It spares the first
// write of a key a second step. A request that has left meanwhile may have ended this node's time as the home.
func (d *decision) isAlone() bool {
	d.alone = d.alone || d.seats.own.widen() && d.homes.present(d.pl.partition, d.number) != 0
	return d.alone
}

// learn has this node know the key, unless it does.
func (d *decision) learn(ctx context.Context) error {
	own, _, err := d.Local.Read(kv.Slot{Partition: uint16(d.pl.partition), Key: d.key})
	if err != nil || d.judge(own) != nil {
		_, err = d.learnKey(ctx)
	}
	d.knows = true
	return err
}

// judge returns errTurn if this node must learn the key first, whose own record it holds.
func (d *decision) judge(own kv.Record) error {
	if d.owes(own) || !d.knows && own.HomeNumber() != d.number {
		return errTurn
	}
	return nil
}

// heard returns the error of a request, after which this node may be the home no more, or not
// know what a quorum holds.
func (d *decision) heard(err error) error {
	if err == nil || errors.Is(err, errTurn) {
		return err
	}
	if later, ok := errors.AsType[*StaleHomeError](err); ok && NotRun(err) {
		if err := d.Local.RaiseHome(d.base, uint16(d.pl.partition), later.Number); err != nil {
			return beforeWrite(err)
		}
		return errDeposed
	}
	if consequenceOf(err) != harmless && !refuses(err) {
		d.homes.leave(d.pl.partition, d.number)
	}
	if e, ours := errors.AsType[*kv.Error](err); ours && d.deposed {
		told := *e
		told.Message = rivals + ": " + e.Message
		return &told
	}
	return err
}

// refuses reports whether err is the answer to a request that must not be done.
func refuses(err error) bool {
	e, ours := errors.AsType[*kv.Error](err)
	return ours && e.Outcome == kv.NotApplied && !blamesNode(e.Code)
}

// ask reads what a quorum holds of the key, or of what stands under it. The owners that answer refuse earlier
// homes from then on.
func (d *decision) ask(ctx context.Context, under *Under) (findings, error) {
	found, err := d.collect(ctx, d.pl, d.query(under))
	if err != nil {
		err = beforeWrite(err)
	}
	return found, err
}

func (d *decision) query(under *Under) query {
	return query{key: d.key, need: Quorum, home: d.number, under: under}
}

// confirm returns nil if a quorum knows no later home: what this node answers without a change
// was so at this moment.
func (d *decision) confirm(ctx context.Context) error {
	_, err := d.ask(ctx, nil)
	return err
}

// answers returns what a request comes to that has changed nothing: err is a refusal, or nil.
func (d *decision) answers(ctx context.Context, err error) error {
	if !d.alone { // it may rest on what is still on its way to a quorum
		return errTurn
	}
	if failed := d.confirm(ctx); failed != nil {
		return failed
	}
	return err
}
