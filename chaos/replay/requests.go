package replay

import (
	"context"
	"slices"
	"strings"

	"github.com/starling-kv/starling/chaos/linear"
)

// Fill creates most of the history's keys. Some get a TTL, and some of those lose it again.
func (h *History) Fill(ctx context.Context, c *Client) {
	if h.Keys.Siblings {
		for range 4 {
			h.SendRandom(ctx, c)
		}
		return
	}
	var batches [][]command
	h.mu.Lock()
	g := h.generator
	expiry := pick(g.rng, []string{"", "", "PEXPIRE $key $millis", "EXPIRE $key $long", "EXPIRE $key $long; PERSIST $key"})
	// Many XADDs with the ID "*" would have too many possible effects if their transaction got no reply.
	fill := strings.ReplaceAll(g.family.fill, "$newid", "$unique")
	for _, key := range h.Keys.Names {
		if g.rng.IntN(8) > 0 {
			batches = append(batches, g.expandAll(fill+";"+expiry, false, key))
		}
	}
	if len(batches) > 1 && g.rng.IntN(2) == 0 {
		batches = [][]command{slices.Concat(batches...)}
	}
	h.mu.Unlock()
	for _, batch := range batches {
		h.record(c.sendTransaction(ctx, h.Keys, batch))
	}
}

// Write sends commands on the first key, in a transaction if there are several. The list has the syntax of a [family].
// It reports whether they got a reply.
func (h *History) Write(ctx context.Context, c *Client, list string) bool {
	h.mu.Lock()
	commands := h.generator.expandAll(list, false, h.Keys.Names[0])
	h.mu.Unlock()
	var o *operation
	if len(commands) == 1 {
		o = c.sendCommand(ctx, h.Keys, commands[0])
	} else {
		o = c.sendTransaction(ctx, h.Keys, commands)
	}
	h.record(o)
	return o.outcome == linear.OK
}

// Change sends a write that adds to the first key, followed by the commands in the list. See [History.Write].
func (h *History) Change(ctx context.Context, c *Client, list string) bool {
	return h.Write(ctx, c, h.generator.family.addition().text+";"+list)
}

// Drain removes the first key, if possible by removing its items.
func (h *History) Drain(ctx context.Context, c *Client) { h.Write(ctx, c, h.generator.family.drain) }

// Read reads the contents of the first key with one command. It reports whether that got a reply.
func (h *History) Read(ctx context.Context, c *Client) bool {
	first, _, _ := strings.Cut(h.generator.family.audit, ";")
	return h.readKeys(ctx, c, first, h.Keys.Names[:1])
}

// Audit reads the contents and the expiry of every key. It reports whether all reads got a reply.
func (h *History) Audit(ctx context.Context, c *Client) bool {
	if h.Keys.Siblings {
		for _, t := range h.generator.templates {
			if t.readOnly && !h.sendRoute(ctx, c, t, h.Keys.Names[0]) {
				return false
			}
		}
		return true
	}
	return h.readKeys(ctx, c, h.generator.family.audit+";"+anyType.audit, h.Keys.Names)
}

func (h *History) readKeys(ctx context.Context, c *Client, list string, keys []string) bool {
	for _, key := range keys {
		h.mu.Lock()
		reads := h.generator.expandAll(list, true, key)
		h.mu.Unlock()
		for _, read := range reads {
			o := c.sendCommand(ctx, h.Keys, read)
			if h.record(o); o.outcome != linear.OK {
				return false
			}
		}
	}
	return true
}

// SendRandom sends a random command, transaction, script or HTTP request.
func (h *History) SendRandom(ctx context.Context, c *Client) {
	h.mu.Lock()
	g := h.generator
	t, key, dice := pick(g.rng, g.templates), g.pickKey(), g.rng.IntN(100)
	if t.route != nil && !t.isIterator() {
		h.mu.Unlock()
		h.sendRoute(ctx, c, t, key)
		return
	}
	single, nested := g.expand(t, key), g.pickNested()
	gets := g.pickGets()
	h.mu.Unlock()
	switch {
	case dice < 10:
		h.record(c.sendTransaction(ctx, h.Keys, nested))
	case dice < 18 && !slices.ContainsFunc(nested, isForbiddenInScript):
		h.record(c.sendScript(ctx, h.Keys, nested, dice%2 == 0))
	case dice < 24:
		h.record(c.sendWatched(ctx, h.Keys, key, nested)...)
	case dice < 25:
		h.record(c.sendDiscarded(ctx, h.Keys, nested))
	case len(gets) > 0:
		h.record(c.sendPipeline(ctx, h.Keys, gets)...)
	case t.isIterator():
		h.record(c.iterate(ctx, h.Keys, single)...)
	default:
		h.record(c.sendCommand(ctx, h.Keys, single))
	}
}

// pickGets sometimes returns GETs for a pipeline, which has a read path of its own. The keys must be strings.
func (g *generator) pickGets() (gets []command) {
	if g.family.audit != "GET $key" || g.rng.IntN(4) > 0 {
		return nil
	}
	for range 3 {
		gets = append(gets, g.expandAll(g.family.audit, true, g.pickKey())...)
	}
	return gets
}

// sendRoute sends an HTTP request, and reports whether it got a response.
func (h *History) sendRoute(ctx context.Context, c *Client, t template, key string) bool {
	h.mu.Lock()
	request := h.generator.expand(t, key)
	h.mu.Unlock()
	o, etag := c.sendHTTP(ctx, request)
	if h.record(o); etag != "" && request.name == "PUT /kv/" {
		h.mu.Lock()
		h.generator.etag.tag, h.generator.etag.value = etag, request.args[2]
		h.mu.Unlock()
	}
	return o.outcome == linear.OK
}

func isForbiddenInScript(c command) bool {
	isBlockingPop := c.name[0] == 'B' && !strings.HasPrefix(c.name, "BIT")
	return isBlockingPop || c.name == "EVAL" || slices.Contains(c.args, "BLOCK")
}

// splitPipeline turns a pipeline into one operation for each command. They must take effect in
// order, except that a command with an unknown outcome may be late.
func splitPipeline(whole *operation) (parts []*operation) {
	var previous *operation
	for i := range whole.commands {
		part := *whole
		part.commands, part.after = whole.commands[i:i+1], previous
		if len(whole.replies) > 0 {
			part.setReplies(whole.replies[i : i+1])
		}
		if parts = append(parts, &part); part.outcome == linear.OK {
			previous = &part
		}
	}
	return parts
}
