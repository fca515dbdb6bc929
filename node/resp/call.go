package resp

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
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

// Session is the environment in which a command runs: either a client's connection, or a procedure at the key's
// home (the replica that orders the key's writes). Handlers use only this interface, so the same handler serves both.
type Session interface {
	Storage

	// Bucket returns the bucket that holds the selected database.
	Bucket() string
	// options returns the quorum and durability options for requests to the bucket.
	options() coordinator.Options
	// homed reports whether commands can be forwarded to the homes of the bucket's keys. It is false in a procedure.
	homed() bool
	// hasOldMember reports whether a cluster member runs release 0.3. It is false in a procedure.
	hasOldMember() bool
	// Reserve accounts for n bytes of memory until the reply is sent. It returns an error if that exceeds the limit.
	Reserve(n int) error
	// runAtOwner runs a command as a procedure at the key's home and returns the encoded reply. In a bucket without
	// homes, a replica runs the procedure under a lease. It must not be called from a procedure.
	runAtOwner(key kv.Key, args ...[]byte) ([]byte, error)
	// each calls do for each i below n, concurrently if the session allows that, and returns the first error. The
	// function must use the Call that it is given for its requests, and must not write a reply.
	each(n int, do func(one *Call, i int) error) error
	// publish sends pub/sub messages, given as alternating channels and payloads, and returns the number of receivers.
	// A procedure defers its messages until its writes are stored, and returns 0.
	publish(messages [][]byte) int64
	// Eval runs the current command, which must be EVAL or one of its variants.
	Eval() error
}

// Storage is the part of a [Session] that reads and writes keys.
type Storage interface {
	// data returns the store, for requests that are not batched with those of other commands.
	data() KV
	// askLook reads a key. On a connection, the request may be batched with those of other pipelined commands.
	askLook(query coordinator.Look) (coordinator.Looked, error)
	// askEdit changes a key atomically. On a connection, the request may be batched with those of other pipelined commands.
	askEdit(mutation coordinator.Edit) (coordinator.Edited, error)
	// clear removes all collection items of a key, and returns a positive count if there were any. Outside a procedure
	// this takes several writes and is not atomic.
	clear(key kv.Key) (removed int, err error)
}

// Env holds the dependencies that all commands of a server or an executor share.
type Env struct {
	Table    *table
	Clock    *kv.Clock
	Log      *zap.Logger
	MaxValue int // size limit of a value, in bytes
	// ListOptions are the quorum options for listing the keys of a bucket.
	ListOptions coordinator.Options
	// EnsureBucket creates a bucket unless it exists. It must not be called from a procedure.
	EnsureBucket func(ctx context.Context, name string) error
}

// Call is one command in progress. Its handler either writes a reply or returns an error. An error replaces
// anything that the handler has already written.
type Call struct {
	*reply
	Session

	Env *Env
	ctx context.Context
	// args holds the command name and its arguments. The bytes are valid only until the handler returns.
	args [][]byte
	// InProcedure reports whether the command runs in a procedure. It then has exclusive access to its keys, and its
	// writes are buffered and stored atomically.
	InProcedure bool

	begun int64 // time of the command in Unix milliseconds; 0 until it is first needed
}

// key returns the key that the i-th word names.
func (c *Call) key(i int) kv.Key { return kv.Key{Bucket: c.Bucket(), Name: string(c.args[i])} }

// word returns the i-th word.
func (c *Call) word(i int) string { return string(c.args[i]) }

// value returns a copy of the i-th word.
func (c *Call) value(i int) []byte { return bytes.Clone(c.args[i]) }

// is reports whether the i-th word is an option, in whatever case.
func (c *Call) is(i int, option string) bool {
	return i < len(c.args) && len(c.args[i]) == len(option) && strings.EqualFold(string(c.args[i]), option)
}

// integer reads the i-th word.
func (c *Call) integer(i int) (int64, error) { return parseInteger(c.args[i]) }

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
func (c *Call) float(i int) (float64, error) { return parseFloat(c.args[i]) }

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
func (c *Call) fraction(i int) (float64, error) {
	f, err := c.float(i)
	if math.IsInf(f, 0) {
		err = errInfinite
	}
	return f, err
}

// look reads what stands under a key. If nothing of what is asked for shows, and the key
// has other kinds alone, that is an error.
func (c *Call) look(l coordinator.Look, kind kv.ItemKind) (coordinator.Looked, error) {
	return c.lookWithin(l, kind, &room{Session: c.Session})
}

// lookWithin is look with the room that counts the memory of the values.
func (c *Call) lookWithin(l coordinator.Look, kind kv.ItemKind, held *room) (coordinator.Looked, error) {
	l.Options, l.Kinds = c.options(), true
	if len(l.Ranges) == 0 { // pages are bounded, and counted by who reads them
		l.Room = held
	}
	got, err := c.askLook(l)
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
	Session Session
	held    int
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
	if err := r.Session.Reserve(n - r.held); err != nil {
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
