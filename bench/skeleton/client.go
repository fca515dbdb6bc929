package skeleton

import (
	"bytes"
	"context"
	"encoding/binary"
	"slices"
	"sync/atomic"
	"time"

	"github.com/valyala/fasthttp"
)

// Bucket is the only bucket that the skeleton serves.
const Bucket = "bench"

const (
	prefix    = "/kv/" + Bucket + "/"
	stampSize = 8 // size of the big-endian timestamp before each value
	closeTime = time.Second
)

// serveClients serves HTTP until the listener is closed, which happens when ctx is done.
func (n *Node) serve(ctx context.Context) error {
	server := fasthttp.Server{
		Handler:            func(c *fasthttp.RequestCtx) { n.answer(ctx, c) },
		MaxRequestBodySize: maxValue, DisableHeaderNamesNormalizing: true,
		NoDefaultServerHeader: true, NoDefaultDate: true, NoDefaultContentType: true,
	}
	err := server.Serve(n.cfg.Client)
	closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTime)
	defer cancel()
	_ = server.ShutdownWithContext(closing) // reports an error because the listener is already closed
	return err
}

// handleRequest serves one HTTP request. A write may have the query sync=true.
func (n *Node) answer(ctx context.Context, c *fasthttp.RequestCtx) {
	target, query, _ := bytes.Cut(c.Request.Header.RequestURI(), []byte("?"))
	key, ok := bytes.CutPrefix(target, []byte(prefix))
	switch {
	case !ok:
		c.SetStatusCode(fasthttp.StatusNotFound)
	case c.Request.Header.IsPut():
		c.SetStatusCode(n.put(ctx, key, c.Request.Body(), bytes.Contains(query, []byte("sync=true"))))
	default:
		status, value := n.get(ctx, key)
		c.SetStatusCode(status)
		c.Response.SetBodyRaw(value)
	}
}

// put writes to all replicas and waits for two of them.
func (n *Node) put(ctx context.Context, key, value []byte, sync bool) (status int) {
	var stamp [stampSize]byte
	binary.BigEndian.PutUint64(stamp[:], uint64(time.Now().UnixNano()))
	kept := slices.Concat(key, stamp[:], value) // copy, because the third replica may outlast the request
	request := frame{kind: kindPut, key: kept[:len(key)], value: kept[len(key):]}
	if sync {
		request.kind = kindPutSync
	}
	var acks atomic.Int32
	enough := make(chan struct{})
	ack := func() {
		if acks.Add(1) == writeQuorum {
			close(enough)
		}
	}
	for _, p := range n.peers {
		p.call(request, func([]byte) { ack() })
	}
	n.store.put(update{key: request.key, value: request.value, sync: sync, done: ack})
	select {
	case <-enough:
		return fasthttp.StatusNoContent
	case <-ctx.Done():
		return fasthttp.StatusServiceUnavailable
	}
}

// get reads from this replica and one other, chosen round-robin, and returns the later value.
func (n *Node) get(ctx context.Context, key []byte) (status int, value []byte) {
	answer := make(chan []byte, readQuorum-1)
	other := n.peers[n.turn.Add(1)%uint32(len(n.peers))]
	other.call(frame{kind: kindGet, key: key}, func(value []byte) { answer <- bytes.Clone(value) })
	value, err := n.store.get(key)
	if err != nil {
		return fasthttp.StatusInternalServerError, nil
	}
	select {
	case theirs := <-answer:
		if bytes.Compare(theirs, value) > 0 {
			value = theirs
		}
	case <-ctx.Done():
		return fasthttp.StatusServiceUnavailable, nil
	}
	if len(value) < stampSize {
		return fasthttp.StatusNotFound, nil
	}
	return fasthttp.StatusOK, value[stampSize:]
}
