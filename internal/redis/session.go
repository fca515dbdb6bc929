package redis

import (
	"cmp"
	"slices"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/coroutine"
	"github.com/starling-kv/starling/internal/redis/executor"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/redis/monitor"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// call is a command of a client's connection. It implements [command.Session].
//
// A call refers to itself through its Session field, so create it with init and copy it with copyFrom.
type call struct {
	command.Call

	server    *Server
	client    *client
	store     command.Store
	coroutine *coroutine.Coroutine // coroutine that runs the command; nil on an ordinary goroutine

	counter *monitor.CommandCounter // set once the command is authorized

	// slotUser holds the command's slot in the node's request limit. AUTH in a transaction can change the client's user meanwhile.
	slotUser fairshare.User
	// admitted means that the command is already authorized, and counts against the node's request limit as
	// part of a batch.
	admitted      bool
	leftAdmission bool          // the command gave up its slot in the node's request limit to wait for a busy key
	queued        bool          // the command is part of a transaction, so it must not block
	postponed     bool          // the command waits for an earlier read of its pipeline to be repeated
	progressed    bool          // a part of the command may have taken effect
	kind          monitor.Kind  // set once the command is authorized
	finished      uint32        // the node's count of commands when this one finished, which orders a pipeline's commands
	err           error         // reason why the command failed
	scripts       []*lua.Script // scripts whose sources may be replaced by their SHA when the command is forwarded

	value *coordinator.ValueRead // the result of a pipelined GET that needs no handler

	access  accessMode    // which reads and writes the handler may make on this node
	attempt *readAttempt  // set if access is readsOnly
	timeout time.Duration // for a request to the key's home that is known to take long; 0 selects the default
}

// init prepares c to run a command of the given client. The caller must set the reply.
func (c *call) init(client *client, args [][]byte) {
	s := client.server
	*c = call{Call: command.Call{Session: c, Env: &s.env, Ctx: client.ctx, Args: args}, server: s, client: client, store: s.KV}
}

// copyFrom makes c a copy of other.
func (c *call) copyFrom(other *call) {
	*c = *other
	c.Session = c
}

// onConnection adapts a handler that needs the client's connection, and therefore cannot be forwarded to
// another node.
func onConnection(handler func(*call) error) func(*command.Call) error {
	return func(c *command.Call) error {
		conn, ok := c.Session.(*call)
		if !ok {
			return proto.Errorf("This Redis command is not allowed from script")
		}
		return handler(conn)
	}
}

// Bucket implements [command.Session].
func (c *call) Bucket() string { return c.client.bucket }

// Reserve implements [command.Session].
func (c *call) Reserve(n int) error {
	err := c.client.reserveMemory(n)
	if err == nil && c.attempt != nil {
		c.attempt.reserved.Add(int64(n))
	}
	return err
}

// Options returns the options of the command's requests. The quorums are those of the bucket, or else the cluster's defaults. If
// the defaults would let a read miss a write, which Redis clients do not expect, majorities take their place.
func (c *call) Options() coordinator.Options {
	s := c.server
	o := coordinator.Options{Durability: s.Durability}
	e, _ := s.Properties.Table().Get(c.client.bucket)
	if s.overlapsFor(e.NOrDefault(s.defaults.N)) {
		return o
	}
	if e.R == "" {
		o.R = coordinator.Quorum
	}
	if e.W == "" {
		o.W = coordinator.Quorum
	}
	return o
}

// HasHomes reports whether the selected database is linearizable.
func (c *call) HasHomes() bool {
	e, _ := c.server.Properties.Table().Get(c.client.bucket)
	return e.HasHomes
}

// readsQuorum reports whether the database's reads are configured to be linearizable.
func (c *call) readsQuorum() bool {
	return c.server.KV.IsLinearizableRead(kv.Key{Bucket: c.client.bucket, Name: "-"}, c.Options())
}

// Parallel implements [command.Session]. The calls run concurrently, like the commands of a pipeline.
func (c *call) Parallel(n int, do func(one *command.Call, i int) error) (err error) {
	if n == 1 {
		err = do(&c.Call, 0)
		c.progressed = c.progressed || err == nil
		return err
	}
	c.coroutine.Detach()
	for from := 0; from < n && err == nil; from += maxConcurrent {
		errs := make([]error, min(n-from, maxConcurrent))
		progress := make([]bool, len(errs))
		c.server.coroutines.Run(c.Ctx, len(errs), func(on *coroutine.Coroutine, i int) {
			var one call
			one.copyFrom(c)
			one.coroutine = on
			one.admitted = true // c holds a slot in the node's request limit, so the sub-call must not take or release one
			errs[i] = one.Guard(func() error { return do(&one.Call, from+i) })
			progress[i] = one.progressed || !proto.MeansNotApplied(errs[i])
		})
		err = cmp.Or(errs...)
		c.progressed = c.progressed || slices.Contains(progress, true)
	}
	return err
}

// RunAtHome runs a command atomically at the key's home, and returns the encoded reply. It also publishes the
// pub/sub messages that come back with the reply.
func (c *call) RunAtHome(key kv.Key, args ...[]byte) (reply []byte, err error) {
	if key.Bucket == c.client.bucket && c.client.lacksHomes() {
		return nil, c.client.noHomesError("this command needs")
	}
	if err := c.client.checkOverdraft(); err != nil {
		return nil, err
	}
	c.coroutine.Detach()
	p := executor.Procedure{RESP3: c.RESP3, Args: args}
	options := c.Options()
	options.Timeout = cmp.Or(c.timeout, options.Timeout)
	err = c.withKeyPermit(key, func() (err error) {
		reply, err = executor.SendScripts(p.Encode(), c.scripts, func(body []byte) ([]byte, error) {
			return c.server.Procedures.Run(c.Ctx, coordinator.Procedure{Options: options, Key: key, Body: body})
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	text, acked, sends, err := executor.DecodeResult(reply)
	if !c.client.reserveReply(text) {
		if cmd := c.server.table.Find(args); c.access == readsOnly || (cmd != nil && cmd.Flags&command.Writes == 0) {
			return nil, proto.ErrOutOfMemory
		}
	}
	if acked > 0 {
		c.client.lastAcks.Store(int32(acked))
	}
	c.publishReturned(sends)
	return text, err
}

// ForwardToHome calls [call.RunAtHome] for the current command, and appends the home's reply.
func (c *call) ForwardToHome(key kv.Key) error {
	reply, err := c.RunAtHome(key, c.Args...)
	c.Buf = append(c.Buf, reply...)
	return err
}
