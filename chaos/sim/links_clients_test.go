package sim

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/chaos/sim/check"
	"github.com/starling-kv/starling/chaos/sim/plan"
	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// linkedOp is a client's request in one of several linked clusters. It adds a value or an increment, replaces earlier ones, or both.
type linkedOp struct {
	key       kv.Key // of the record: a plain key, a counter or an item
	isDelete  bool
	isBlind   bool // it sends no context
	overwrite bool
	isLarge   bool
	pages     int // lengthens the value by this multiple of kv.InlineLimit
	ttl       time.Duration
	options   coordinator.Options

	id         int
	cluster    *linkedCluster
	amount     int64 // of an increment: a power of four, so that the counter's digits show how often each increment counts
	began, end time.Duration
	outcome    check.Outcome
	context    vclock.Clock
	replaces   []*linkedOp // the writes that must be gone if this request succeeds

	// The checker learns these from disks and messages.
	dots      []vclock.Dot // several if the write was applied on several replicas
	stamp     kv.HLC
	arrived   map[*linkedCluster]time.Duration
	collected map[*linkedCluster]bool // the record that replaced it has been garbage-collected there
}

var (
	linkedValue   = plan.DefaultKey(0)
	linkedCounter = kv.Key{Bucket: linkedBucket, Name: "counter"}
	linkedField   = kv.Key{Bucket: linkedBucket, Name: "hash"}.Of(kv.ItemHash, "f")
)

func (o *linkedOp) String() string { return "#" + strconv.Itoa(o.id) }

func (o *linkedOp) isStrict() bool { return !o.options.Sloppy && o.options.W == (coordinator.Count{}) }

// isDurable reports whether all linked clusters must eventually reflect the request.
func (o *linkedOp) isDurable() bool {
	return o.outcome == check.OK && !o.cluster.isAbandoned && (o.isStrict() || !o.cluster.losesDisk)
}

func (o *linkedOp) isMutation() bool { return o.key == linkedCounter || o.key.Kind != 0 }

// startOp reads the key at a machine, and then writes it there.
func (r *linkRun) startOp(c *linkedCluster, m *machine, o *linkedOp) {
	o.id, o.cluster, o.outcome, o.began = len(r.ops), c, check.Pending, r.sched.Now()
	o.arrived, o.collected = make(map[*linkedCluster]time.Duration), make(map[*linkedCluster]bool)
	if r.ops = append(r.ops, o); o.key == linkedCounter && !o.isDelete {
		o.amount = 1 << (2 * r.increments)
		r.increments++
	}
	if o.isBlind {
		r.startWrite(m, o, vclock.Token{})
		return
	}
	r.startRead(c, m, o.key, func(shown []*linkedOp, token vclock.Token, err error) {
		if err != nil {
			o.outcome = check.Failed
			return
		}
		o.context, o.replaces = token.Seen, slices.DeleteFunc(shown, func(x *linkedOp) bool { return !r.mustReplace(o, x) })
		r.startWrite(m, o, token)
	})
}

// mustReplace reports whether o is certain to replace the write x, which its client has just read. Without a context, that
// takes a majority that has x.
func (r *linkRun) mustReplace(o, x *linkedOp) bool {
	hasMajority := x.cluster == o.cluster && x.isStrict() && x.outcome == check.OK || len(o.cluster.runningMembers()) == 1 && o.cluster.n == 1
	return o.amount == 0 && (!o.isMutation() && !o.overwrite || o.isStrict() && hasMajority && (o.isDelete || o.overwrite))
}

func (r *linkRun) startWrite(m *machine, o *linkedOp, token vclock.Token) {
	id := kv.NewWriteID(m.clock.now(), random.NewStream(r.seed, random.SaltID, uint64(o.id)).Next)
	r.sched.Tracef("OP %v at %s.%s: %v, delete %t, overwrite %t, strict %t, ttl %v, amount %#x, replaces %v",
		o, o.cluster.name, m.name, o.key, o.isDelete, o.overwrite, o.isStrict(), o.ttl, o.amount, o.replaces)
	r.startCall(m, func(ctx context.Context, p *process) error { return o.send(ctx, p.Coordinator(), id, token) }, func(err error) {
		o.outcome, _ = classifyResult(plan.Op{Kind: plan.Write}, err)
		o.end = r.sched.Now()
		r.counts["writes "+string(o.outcome)]++
		r.sched.Tracef("OP %v %s: %v", o, o.outcome, err)
	})
}

func (o *linkedOp) send(ctx context.Context, c *coordinator.Coordinator, id kv.WriteID, token vclock.Token) error {
	op := kv.Op{Verb: kv.VerbSet, Item: kv.Item{Kind: o.key.Kind, Name: o.key.Item}}
	switch {
	case o.isDelete:
		op.Verb = kv.VerbRemove
	case o.amount != 0:
		op.Verb, op.Amount = kv.VerbAdd, kv.Number{Whole: o.amount}
	default:
		op.Value = o.buildValue()
	}
	if o.isMutation() {
		_, err := c.Mutate(ctx, coordinator.Mutation{Key: o.key.Own(), Options: o.options, WriteID: id, FirstAttempt: true, Ops: []kv.Op{op}})
		return err
	}
	if o.overwrite {
		token = vclock.Token{}
	}
	_, err := c.Put(ctx, coordinator.Put{
		Key: o.key, Options: o.options, WriteID: id, Tombstone: o.isDelete, Value: op.Value, TTL: o.ttl, Token: token, Overwrite: o.overwrite,
	})
	return err
}

// buildValue returns a value whose length identifies the request, even in a record that does not contain the value.
func (o *linkedOp) buildValue() []byte {
	size := 1 + o.id + o.pages*kv.InlineLimit
	if o.isLarge {
		size += kv.InlineLimit
	}
	return bytes.Repeat([]byte{'v'}, size)
}

func (r *linkRun) findByLength(size int) *linkedOp { return r.ops[size%kv.InlineLimit-1] }

// splitSum returns each increment as often as a counter includes it.
func (r *linkRun) splitSum(sum int64) (found []*linkedOp) {
	if sum < 0 || sum>>(2*r.increments) != 0 {
		r.failf("the counter %#x is not a sum of increments", sum)
		return nil
	}
	for _, o := range r.ops {
		if o.amount != 0 {
			found = append(found, slices.Repeat([]*linkedOp{o}, int(sum/o.amount%4))...)
		}
	}
	return found
}

// startRead reads a key from a majority, and passes on the writes that it shows.
func (r *linkRun) startRead(c *linkedCluster, m *machine, key kv.Key, done func([]*linkedOp, vclock.Token, error)) {
	var got coordinator.GetResult
	began := r.sched.Now()
	r.startCall(m, func(ctx context.Context, p *process) (err error) {
		got, err = readValueOrItem(ctx, p.Coordinator(), key)
		return err
	}, func(err error) {
		if err != nil {
			done(nil, vclock.Token{}, err)
			return
		}
		var shown []*linkedOp
		for _, v := range got.Values {
			if sum, err := strconv.ParseInt(string(v.Data), 10, 64); err == nil {
				shown = append(shown, r.splitSum(sum)...)
			} else {
				shown = append(shown, r.findByLength(len(v.Data)))
			}
		}
		r.observeRead(c, began, shown)
		done(shown, got.Token, nil)
	})
}

func readValueOrItem(ctx context.Context, c *coordinator.Coordinator, key kv.Key) (got coordinator.GetResult, err error) {
	if key.Kind == 0 {
		return c.Get(ctx, coordinator.Get{Key: key})
	}
	found, err := c.Query(ctx, coordinator.Query{Key: key.Own(), Items: []kv.Item{{Kind: key.Kind, Name: key.Item}}})
	if err == nil && found.Items[0].Exists {
		got.Values = []coordinator.Value{{Data: found.Items[0].Data}}
	}
	return got, err
}

// readKey reads a key in a healthy cluster.
func (r *linkRun) readKey(c *linkedCluster, key kv.Key) (shown []*linkedOp) {
	r.t.Helper()
	failure, isDone := context.DeadlineExceeded, false
	r.startRead(c, c.runningMembers()[0], key, func(got []*linkedOp, _ vclock.Token, err error) { shown, failure, isDone = got, err, true })
	r.runUntil(time.Minute, func() bool { return isDone })
	r.require(failure)
	return shown
}

// tryOp runs a request at a cluster's first running member.
func (r *linkRun) tryOp(c *linkedCluster, o linkedOp) *linkedOp {
	o.key = cmp.Or(o.key, linkedValue)
	r.startOp(c, c.runningMembers()[0], &o)
	r.runUntil(time.Minute, func() bool { return o.outcome != check.Pending })
	return &o
}

// runOp is like tryOp for a request that must succeed.
func (r *linkRun) runOp(c *linkedCluster, o linkedOp) *linkedOp {
	r.t.Helper()
	done := r.tryOp(c, o)
	if done.outcome != check.OK {
		r.require(fmt.Errorf("the outcome of %v in %s is %s", done, c.name, done.outcome))
	}
	return done
}
