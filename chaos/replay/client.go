package replay

import (
	"context"
	"crypto/sha1" //nolint:gosec // Redis names scripts by their SHA-1
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// replyTimeout is how long a client waits before it treats an outcome as unknown.
const replyTimeout = 20 * time.Second

// Client sends requests to one node, and never retries them. It is not safe for concurrent use.
type Client struct {
	Node  string // the node's name, for reports
	Redis string // the address of its Redis port
	URL   string // the base URL of its HTTP port
	HTTP  *http.Client

	socket   net.Conn
	conn     linear.Conn
	database int
}

// Close closes the Redis connection. The next request opens a new one.
func (c *Client) Close() {
	if c.socket != nil {
		_ = c.socket.Close()
		c.socket = nil
	}
}

// connect makes sure that the client has a connection with the database selected.
func (c *Client) connect(ctx context.Context, database int) error {
	if c.socket == nil {
		socket, err := (&net.Dialer{Timeout: replyTimeout}).DialContext(ctx, "tcp", c.Redis)
		if err != nil {
			return err
		}
		c.socket, c.conn, c.database = socket, linear.NewConn(socket), 0
	}
	if err := c.socket.SetDeadline(time.Now().Add(replyTimeout)); err != nil || c.database == database {
		return err
	}
	reply, err := c.conn.Call("SELECT", strconv.Itoa(database))
	if c.database = database; linear.IsError(reply) {
		return errors.New(reply[0])
	}
	return err
}

// exchange sends a pipeline, and records its times and its last reply in o. It returns all replies.
func (c *Client) exchange(ctx context.Context, keys Keys, o *operation, pipeline ...[]string) (replies []linear.Reply) {
	err := c.connect(ctx, keys.Database)
	o.node, o.begin, o.outcome = c.Node, time.Now(), linear.Failed
	if err == nil {
		o.outcome = linear.Unknown
		replies, err = c.conn.Pipeline(pipeline...)
	}
	if o.end = time.Now(); err != nil {
		o.failure = err.Error()
		c.Close()
		return nil
	}
	o.setReplies(replies[len(replies)-1:])
	return replies
}

// setReplies records the replies and the outcome that they imply. If only some of the commands were refused, the outcome is
// OK, so that the check fails: the operation was not atomic.
func (o *operation) setReplies(replies []linear.Reply) {
	o.replies, o.outcome, o.failure = replies, linear.Failed, joinReplies(replies)
	for _, r := range replies {
		if r.Outcome() != linear.Failed && o.outcome != linear.Unknown {
			o.outcome = r.Outcome()
		}
	}
}

// unpackReplies replaces the reply of EXEC or EVAL by the replies of its commands.
func (o *operation) unpackReplies() {
	switch {
	case o.outcome != linear.OK:
		o.replies = nil
	case len(o.replies[0].Elements) == len(o.commands):
		o.setReplies(o.replies[0].Elements)
	default:
		o.replies = slices.Repeat([]linear.Reply{{Kind: linear.Error, Text: "-UNEXPECTED " + o.failure}}, len(o.commands))
	}
}

func (c *Client) sendCommand(ctx context.Context, keys Keys, cmd command) *operation {
	o := &operation{commands: []command{cmd}}
	c.exchange(ctx, keys, o, cmd.args)
	return o
}

// sendPipeline sends commands on one group together. Each is an operation of its own, and they must take effect in order.
func (c *Client) sendPipeline(ctx context.Context, keys Keys, commands []command) []*operation {
	o := &operation{commands: commands}
	replies := c.exchange(ctx, keys, o, listArgs(commands)...)
	o.replies = replies
	return splitPipeline(o)
}

func listArgs(commands []command) (args [][]string) {
	for _, c := range commands {
		args = append(args, c.args)
	}
	return args
}

func (c *Client) sendTransaction(ctx context.Context, keys Keys, commands []command) *operation {
	return c.sendGuarded(ctx, keys, commands, nil)
}

// sendGuarded sends a transaction. guard is the connection's WATCH, or nil.
func (c *Client) sendGuarded(ctx context.Context, keys Keys, commands []command, guard *operation) *operation {
	o := &operation{commands: commands, via: "MULTI EXEC", guard: guard}
	replies := c.exchange(ctx, keys, o, wrapInTransaction(listArgs(commands))...)
	if o.outcome == linear.OK {
		notQueued := slices.ContainsFunc(replies, func(r linear.Reply) bool { return r.Outcome() != linear.OK })
		// The manual allows a nil reply even if the watched key has not changed.
		if exec := o.replies[0]; (guard != nil && exec.Kind == linear.Null) || (notQueued && errorCode(exec) == "-EXECABORT") {
			o.outcome = linear.Failed
		}
	}
	o.unpackReplies()
	return o
}

func (c *Client) sendWatched(ctx context.Context, keys Keys, key string, commands []command) []*operation {
	watch := &operation{via: "WATCH", watches: key}
	if c.exchange(ctx, keys, watch, []string{"WATCH", key}); watch.outcome != linear.OK {
		c.Close()
		return []*operation{watch}
	}
	return []*operation{watch, c.sendGuarded(ctx, keys, commands, watch)}
}

// sendDiscarded queues the commands and discards them. The operation has no commands, because they must have no effect.
func (c *Client) sendDiscarded(ctx context.Context, keys Keys, commands []command) *operation {
	o := &operation{via: "UNWATCH DISCARD"}
	start := [][]string{{"WATCH", keys.Names[0]}, {"UNWATCH"}, {"MULTI"}}
	c.exchange(ctx, keys, o, slices.Concat(start, listArgs(commands), [][]string{{"DISCARD"}})...)
	return o
}

// sequenceScript runs the commands in its arguments, each of which is preceded by its length.
const sequenceScript = `local replies, i = {}, 1
	while i <= #ARGV do
		replies[#replies + 1] = redis.pcall(unpack(ARGV, i + 1, i + ARGV[i]))
		i = i + ARGV[i] + 1
	end
	return replies`

func (c *Client) sendScript(ctx context.Context, keys Keys, commands []command, bySHA bool) *operation {
	o, script := &operation{commands: commands, via: "EVAL"}, sequenceScript
	if bySHA {
		o.via, script = "EVALSHA", fmt.Sprintf("%x", sha1.Sum([]byte(script))) //nolint:gosec // see the import
	}
	if o.isReadOnly() {
		o.via += "_RO"
	}
	args := append([]string{o.via, script, strconv.Itoa(len(keys.Names))}, keys.Names...)
	for _, cmd := range commands {
		args = append(append(args, strconv.Itoa(len(cmd.args))), cmd.args...)
	}
	if c.exchange(ctx, keys, o, args); o.outcome == linear.OK && errorCode(o.replies[0]) == "-NOSCRIPT" {
		o.outcome = linear.Failed
	}
	o.unpackReplies()
	return o
}

// sendHTTP sends an HTTP request. It also returns the ETag of a successful write.
func (c *Client) sendHTTP(ctx context.Context, cmd command) (o *operation, etag string) {
	o = &operation{commands: []command{cmd}, node: c.Node, begin: time.Now()}
	status, etag, body, err := c.roundTrip(ctx, cmd.args...)
	if o.end = time.Now(); err != nil {
		if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" {
			o.outcome = linear.Failed
		}
		o.failure = err.Error()
		return o, ""
	}
	reply, outcome := decodeResponse(cmd, status, body)
	o.replies, o.outcome, o.failure = []linear.Reply{reply}, outcome, strings.TrimSpace(string(body))
	if status != http.StatusNoContent {
		return o, ""
	}
	return o, etag
}

// roundTrip takes the words of [route.request].
func (c *Client) roundTrip(ctx context.Context, words ...string) (status int, etag string, body []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, replyTimeout)
	defer cancel()
	words = slices.Concat(words, []string{"", ""})
	req, err := http.NewRequestWithContext(ctx, words[0], c.URL+"/v1"+words[1], strings.NewReader(strings.TrimPrefix(words[2], "-")))
	if err != nil {
		return 0, "", nil, err
	}
	if name, value, ok := strings.Cut(words[3], ":"); ok {
		req.Header.Set(name, value)
	}
	resp, err := c.HTTP.Do(req)
	if err != nil {
		return 0, "", nil, err
	}
	body, err = io.ReadAll(resp.Body)
	return resp.StatusCode, resp.Header.Get("ETag"), body, errors.Join(err, resp.Body.Close())
}
