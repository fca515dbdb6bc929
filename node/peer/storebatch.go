package peer

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// The writes of one local commit share one call to each replica. No write waits for a batch: the calls leave before
// the commit begins. The request is a sequence of [message.StoreByHome], and the reply a sequence of the replies that
// they would have got alone. Each element is preceded by its length.

const (
	// maxBatchedStoreBytes is the size of records above which a write gets its own call, so that it delays no others.
	maxBatchedStoreBytes = 8 << 10
	// fullBatchBytes is the size at which a batch leaves early. It keeps batches off the transport's bulk lane.
	fullBatchBytes = 48 << 10
)

// storeBatch holds store requests for one node. They have the same durability, so that none waits for another's sync.
type storeBatch struct {
	to         kv.NodeID
	durability message.Durability
	ctx        context.Context //nolint:containedctx // of the request with the latest deadline
	deadline   time.Time
	body       *[]byte
	done       []pendingStore
}

func isSmallStore(req *message.StoreRequest) bool {
	size := len(req.Record)
	if req.Extra != nil {
		for i := range req.Extra.Records {
			size += len(req.Extra.Records[i].Record)
		}
	}
	return size <= maxBatchedStoreBytes && len(req.Blobs) == 0
}

// queueStore adds a request to the batch for a node. It returns false if the request is too large for a batch.
func (c *Client) queueStore(ctx context.Context, to kv.NodeID, req *message.StoreRequest, done func(error)) bool {
	if !isSmallStore(req) {
		return false
	}
	at := slices.IndexFunc(c.stores, func(b storeBatch) bool { return b.to == to && b.durability == req.Durability })
	if at < 0 {
		at, c.stores = len(c.stores), append(c.stores, storeBatch{to: to, durability: req.Durability, ctx: ctx, body: getBuffer()})
	}
	b := &c.stores[at]
	if end, _ := ctx.Deadline(); end.After(b.deadline) {
		b.ctx, b.deadline = ctx, end
	}
	one := getBuffer()
	*one = message.StoreByHome{StoreRequest: *req}.Append(*one)
	*b.body, b.done = wire.AppendBytes(*b.body, *one), append(b.done, pendingStore{req.Session, done})
	if putBuffer(one); len(*b.body) >= fullBatchBytes {
		c.FlushStores()
	}
	return true
}

// FlushStores sends the requests with [message.StoreRequest.InCommit]. Only the store's commit goroutine may call it.
func (c *Client) FlushStores() {
	for _, b := range c.stores {
		c.sendBatch(b.ctx, b.to, methodStoreAll, *b.body, len(b.done), func(i int, reply []byte, err error) {
			c.finishStore(reply, err, b.done[i])
		})
		putBuffer(b.body)
	}
	c.stores = slices.Delete(c.stores, 0, len(c.stores))
}

// sendBatch sends count requests in one call, and calls done with the reply to each.
func (c *Client) sendBatch(
	ctx context.Context, to kv.NodeID, m transport.Method, body []byte, count int, done func(i int, reply []byte, err error),
) {
	c.sendRaw(ctx, to, m, body, func(reply []byte, err error) {
		rd := wire.NewReader(reply)
		for i := range count {
			if i > 0 && err == nil && c.onResume != nil {
				c.onResume(0)
			}
			done(i, rd.Bytes(rd.Len()), err) // a missing reply is empty, which is an error
		}
	})
}

// splitBatch returns the encoded requests of a batch.
func splitBatch(body []byte) (elements [][]byte, err error) {
	rd := wire.NewReader(body)
	for rd.Err() == nil && rd.Len() > 0 {
		elements = append(elements, rd.Bytes(rd.Len()))
		rd.RejectIf(len(elements) > maxKeys)
	}
	rd.RejectIf(len(elements) == 0)
	return elements, rd.Finish("batch")
}

// storeOutcomes collects the results of a batch at the replica.
type storeOutcomes struct {
	server *Server
	req    *transport.Request
	errs   []error
	open   atomic.Int64
	// session is shared by all requests that belong to a session, because each may report a later time than its own.
	session *message.Session
}

func (s *Server) handleStoreAll(req *transport.Request) {
	elements, err := splitBatch(req.Body)
	if err != nil {
		req.Refuse(err.Error())
		return
	}
	outcomes := &storeOutcomes{server: s, req: req, errs: make([]error, len(elements))}
	outcomes.open.Store(int64(len(elements)))
	for i, element := range elements {
		if m, err := message.DecodeStoreByHome(element); err != nil {
			outcomes.setResult(i, errNotApplied(err))
		} else {
			if m.Session != nil {
				outcomes.session = cmp.Or(outcomes.session, new(message.Session))
				m.Session = outcomes.session
			}
			s.Replica.Store(m.StoreRequest, func(err error) { outcomes.setResult(i, err) })
		}
	}
}

// setResult records the result of the i-th request, and sends the reply after the last one.
func (o *storeOutcomes) setResult(i int, err error) {
	if o.errs[i] = err; o.open.Add(-1) != 0 {
		return
	}
	buf := getBuffer()
	success := o.session.AppendToken(append(make([]byte, 0, 16), replyOK))
	for _, err := range o.errs {
		reply := success
		if err != nil {
			reply = o.server.encodeError(o.req.From, err)
		}
		*buf = wire.AppendBytes(*buf, reply)
	}
	o.req.Reply(*buf)
	putBuffer(buf)
}
