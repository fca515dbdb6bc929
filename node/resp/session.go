package resp

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// call is a command of a client's connection. It implements [Session].
//
// A call refers to itself through its Session field, so create it with init and copy it with copyFrom.
type call struct {
	Call

	server *Server
	client *client
	kv     KV
	strand *strand // coroutine that runs the command; nil on an ordinary goroutine

	// entered means that the command is authorized and was admitted together with other commands, as one request.
	entered bool
	outside bool          // the command gave up its admission while it waited for a busy key
	queued  bool          // the command is part of a transaction, so it must not block
	failed  error         // reason why the command failed
	scripts []*lua.Script // scripts whose sources may be replaced by their SHA when the command is forwarded
}

// init prepares c to run a command of the given client. The caller must set the reply.
func (c *call) init(client *client, args [][]byte) {
	s := client.server
	*c = call{Call: Call{Session: c, Env: &s.env, ctx: s.base, args: args}, server: s, client: client, kv: s.KV}
}

// copyFrom makes c a copy of other.
func (c *call) copyFrom(other *call) {
	*c = *other
	c.Session = c
}

// onConnection adapts a handler that needs the client's connection, and therefore cannot run in a procedure.
func onConnection(handler func(*call) error) func(*Call) error {
	return func(c *Call) error {
		own, ok := c.Session.(*call)
		if !ok {
			return failf("This Redis command is not allowed from script")
		}
		return handler(own)
	}
}

// Bucket implements [Session].
func (c *call) Bucket() string { return c.client.bucket }

// Reserve implements [Session].
func (c *call) Reserve(n int) error { return c.client.hold(n) }

// options are those of all requests of the port, but for what the bucket of the database says
// itself. One with homes has one n, and stores with a quorum.
func (c *call) options() coordinator.Options {
	o := c.server.options
	e, _ := c.server.Properties.Table().Get(c.client.bucket)
	if e.N != 0 || e.Homed {
		o.N = 0
	}
	if e.R != "" {
		o.R = coordinator.Count{}
	}
	if e.W != "" {
		o.W = coordinator.Count{}
	} else if e.Homed {
		o.W = c.server.writesHomed(&e)
	}
	return o
}

// homed reports whether the keys of the database have homes.
func (c *call) homed() bool {
	e, _ := c.server.Properties.Table().Get(c.client.bucket)
	return e.Homed
}

// hasOldMember reports whether a member runs release 0.3.
func (c *call) hasOldMember() bool {
	if c.server.HasOldMember == nil {
		return false
	}
	c.strand.leave()
	return c.server.HasOldMember(c.ctx)
}

// data implements [Storage].
func (c *call) data() KV {
	c.strand.leave()
	return c.kv
}

// askLook implements [Storage].
func (c *call) askLook(query coordinator.Look) (coordinator.Looked, error) {
	if c.strand.joins() {
		return c.strand.Query(&query)
	}
	return c.data().Look(c.ctx, query)
}

// askEdit implements [Storage]. It also records how many replicas acknowledged the write, for WAIT.
func (c *call) askEdit(mutation coordinator.Edit) (result coordinator.Edited, err error) {
	// A batch does not check that all members can store long item names.
	if c.strand.joins() && !slices.ContainsFunc(mutation.Ops, func(op coordinator.Op) bool { return op.Item.HasLongName() }) {
		result, err = c.strand.Mutate(&mutation)
	} else {
		result, err = c.data().Edit(c.ctx, mutation)
	}
	if len(result.Acked) > 0 {
		c.client.confirmed.Store(int32(len(result.Acked)))
	}
	return result, err
}

// clear implements [Storage].
func (c *call) clear(key kv.Key) (removed int, err error) {
	all := []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream}
	return c.data().Clear(c.ctx, coordinator.Edit{Options: c.options(), Key: key}, all...)
}

// each implements [Session]. The calls run concurrently, like the commands of a pipeline.
func (c *call) each(n int, do func(one *Call, i int) error) (err error) {
	if n == 1 {
		return do(&c.Call, 0)
	}
	c.strand.leave()
	for from := 0; from < n && err == nil; from += maxAtOnce {
		errs := make([]error, min(n-from, maxAtOnce))
		c.server.strands.atOnce(len(errs), func(on *strand, i int) {
			var one call
			one.copyFrom(c)
			one.strand = on
			one.entered = true // otherwise each copy would give up the same admission while it waits for a busy key
			errs[i] = one.guarded(func() error { return do(&one.Call, from+i) })
		})
		err = cmp.Or(errs...)
	}
	return err
}
