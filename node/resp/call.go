package resp

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/lua"
)

// KV carries the operations out that commands are made of. That of a connection is the
// cluster; a script has one of its own, which shows it what it has written.
type KV interface {
	Look(ctx context.Context, l coordinator.Look) (coordinator.Looked, error)
	Edit(ctx context.Context, e coordinator.Edit) (coordinator.Edited, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutDone, error)
	Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error)
	Stands(ctx context.Context, o coordinator.Options, key kv.Key) ([]kv.ItemKind, error)
	ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error)
	CountScores(ctx context.Context, q coordinator.ByScore) (uint64, error)
	Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	List(ctx context.Context, l coordinator.List) (coordinator.Listed, error)
}

// call is one command under way. Its handler answers by the methods of reply, or returns
// an error: what it has answered before does not count then.
type call struct {
	*reply

	ctx context.Context //nolint:containedctx // of the one command
	kv  KV
	// args are the words of the command, its name too. They are gone when the handler has
	// returned: what outlives it is copied, as key, word and value do.
	args    [][]byte
	server  *Server
	client  *client
	entered bool       // it may be done, and was counted in: see [Options.Enter]
	outside bool       // it was counted out again: see [call.awaitTurn]
	queued  bool       // it waited for EXEC, and waits for nothing else
	failed  error      // why it was not done
	begun   int64      // see now
	strand  *strand    // on which it runs; nil: on a goroutine
	runner  *execution // nil, unless this is an owner of the key, and kv a draft of it

	scripts []*lua.Script // see [call.noteScripts]
}

// key returns the key that the i-th word names.
func (c *call) key(i int) kv.Key { return kv.Key{Bucket: c.client.bucket, Name: string(c.args[i])} }

// word returns the i-th word.
func (c *call) word(i int) string { return string(c.args[i]) }

// value returns a copy of the i-th word.
func (c *call) value(i int) []byte { return bytes.Clone(c.args[i]) }

// is reports whether the i-th word is an option, in whatever case.
func (c *call) is(i int, option string) bool {
	return i < len(c.args) && len(c.args[i]) == len(option) && strings.EqualFold(string(c.args[i]), option)
}

// integer reads the i-th word.
func (c *call) integer(i int) (int64, error) { return parseInteger(c.args[i]) }

// parseInteger reads a whole number in the one form that a Redis takes: without a plus or a zero
// before its digits.
func parseInteger(word []byte) (int64, error) {
	n, err := strconv.ParseInt(string(word), 10, 64)
	digits := bytes.TrimPrefix(word, []byte("-"))
	if err != nil || word[0] == '+' || digits[0] == '0' && len(word) > 1 {
		return 0, errNotInteger
	}
	return n, nil
}

// float reads the i-th word.
func (c *call) float(i int) (float64, error) { return parseFloat(c.args[i]) }

func parseFloat(word []byte) (float64, error) {
	text := string(word)
	if bytes.ContainsAny(word, "xX") && !bytes.ContainsAny(word, "pP") {
		text += "p0" // C does not ask for the exponent of 0x10
	}
	f, err := strconv.ParseFloat(text, 64)
	if err != nil || math.IsNaN(f) || bytes.ContainsRune(word, '_') {
		return 0, errNotFloat
	}
	return f, nil
}

// fraction reads the i-th word, which is added to a number.
func (c *call) fraction(i int) (float64, error) {
	f, err := c.float(i)
	if math.IsInf(f, 0) {
		err = errInfinite
	}
	return f, err
}

// options are those of all requests of the port, but for what the bucket of the database says
// itself. One with homes has one n, and stores with a quorum.
func (c *call) options() coordinator.Options {
	o := c.server.options
	if c.server.Properties == nil { // an owner has been told by who sent the program
		return o
	}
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

// look reads what stands under a key. If nothing of what is asked for shows, and the key
// has other kinds alone, that is an error.
func (c *call) look(l coordinator.Look, kind kv.ItemKind) (coordinator.Looked, error) {
	return c.lookWithin(l, kind, &room{client: c.client})
}

// lookWithin is look with the room that counts the memory of the values.
func (c *call) lookWithin(l coordinator.Look, kind kv.ItemKind, held *room) (coordinator.Looked, error) {
	l.Options, l.Kinds = c.options(), true
	if len(l.Ranges) == 0 { // pages are bounded, and counted by who reads them
		l.Room = held
	}
	got, err := c.askLook(&l)
	if err == nil {
		err = held.Reserve(valuesOf(&got))
	}
	if err != nil {
		return coordinator.Looked{}, err
	}
	if !got.Shows() && others(got.Own.There, got.Kinds, kind) {
		return got, errWrongType
	}
	return got, nil
}

// room holds the bytes of the values that one look reads until the answers are sent. It is
// asked before large ones are read.
type room struct {
	client *client
	held   int
	// smallOnly refuses a large value with a [largeValueError].
	smallOnly bool
}

// Reserve implements [coordinator.Room].
func (r *room) Reserve(n int) error {
	if n <= r.held {
		return nil
	}
	if r.smallOnly && n >= largeValue {
		return largeValueError(n)
	}
	if err := r.client.hold(n - r.held); err != nil {
		return err
	}
	r.held = n
	return nil
}

// valuesOf is how many bytes the answer has of values that were asked for by name.
func valuesOf(got *coordinator.Looked) int {
	n := len(got.Own.Data)
	for i := range got.Items {
		n += len(got.Items[i].Data)
	}
	return n
}

// others reports whether under a key stand other kinds than one, but not that one.
func others(value bool, items []kv.ItemKind, kind kv.ItemKind) bool {
	if kind == 0 {
		return !value && len(items) > 0
	}
	return !slices.Contains(items, kind) && (value || len(items) > 0)
}

// wrongArity is the error for too few or too many words.
func wrongArity(name string) error {
	return failure(fmt.Sprintf("ERR wrong number of arguments for '%s' command", name))
}
