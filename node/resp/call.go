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

// Store carries the operations out that commands are made of. That of a connection is the
// cluster; a script has one of its own, which shows it what it has written.
type Store interface {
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
	// Options returns the quorum and durability options for requests to the bucket.
	Options() coordinator.Options
	// HasHomes reports whether commands can be forwarded to the homes of the bucket's keys. It is false in a procedure.
	HasHomes() bool
	// HasOldMember reports whether a cluster member runs release 0.3. It is false in a procedure.
	HasOldMember() bool
	// Reserve accounts for n bytes of memory until the reply is sent. It returns an error if that exceeds the limit.
	Reserve(n int) error
	// RunAtHome runs a command as a procedure at the key's home and returns the encoded reply. In a bucket without
	// homes, a replica runs the procedure under a lease. It must not be called from a procedure.
	RunAtHome(key kv.Key, args ...[]byte) ([]byte, error)
	// Parallel calls do for each i below n, concurrently if the session allows that, and returns the first error. The
	// function must use the Call that it is given for its requests, and must not write a reply.
	Parallel(n int, do func(one *Call, i int) error) error
	// Publish sends pub/sub messages, given as alternating channels and payloads, and returns the number of receivers.
	// A procedure defers its messages until its writes are stored, and returns 0.
	Publish(messages [][]byte) int64
	// Eval runs the current command, which must be EVAL or one of its variants.
	Eval() error
}

// Storage is the part of a [Session] that reads and writes keys.
type Storage interface {
	// Store returns the store, for requests that are not batched with those of other commands.
	Store() Store
	// Query reads a key. On a connection, the request may be batched with those of other pipelined commands.
	Query(query coordinator.Look) (coordinator.Looked, error)
	// Mutate changes a key atomically. On a connection, the request may be batched with those of other pipelined commands.
	Mutate(mutation coordinator.Edit) (coordinator.Edited, error)
	// ClearItems removes all collection items of a key, and returns a positive count if there were any. Outside a procedure
	// this takes several writes and is not atomic.
	ClearItems(key kv.Key) (removed int, err error)
}

// Env holds the dependencies that all commands of a server or an executor share.
type Env struct {
	Table    *Table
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
	*Reply
	Session

	Env *Env
	Ctx context.Context
	// Args holds the command name and its arguments. The bytes are valid only until the handler returns.
	Args [][]byte
	// InProcedure reports whether the command runs in a procedure. It then has exclusive access to its keys, and its
	// writes are buffered and stored atomically.
	InProcedure bool

	nowMillis int64 // time of the command in Unix milliseconds; 0 until it is first needed
}

// Key returns the key that the i-th word names.
func (c *Call) Key(i int) kv.Key { return kv.Key{Bucket: c.Bucket(), Name: string(c.Args[i])} }

// Text returns the i-th word.
func (c *Call) Text(i int) string { return string(c.Args[i]) }

// CopyArg returns a copy of the i-th word.
func (c *Call) CopyArg(i int) []byte { return bytes.Clone(c.Args[i]) }

// IsOption reports whether the i-th word is an option, in whatever case.
func (c *Call) IsOption(i int, option string) bool {
	return i < len(c.Args) && len(c.Args[i]) == len(option) && strings.EqualFold(string(c.Args[i]), option)
}

// Int reads the i-th word.
func (c *Call) Int(i int) (int64, error) { return ParseInteger(c.Args[i]) }

// ParseInteger reads a whole number in the one form that a Redis takes: without a plus or a zero
// before its digits.
func ParseInteger(word []byte) (int64, error) {
	n, err := strconv.ParseInt(string(word), 10, 64)
	digits := bytes.TrimPrefix(word, []byte("-"))
	if err != nil || word[0] == '+' || digits[0] == '0' && len(word) > 1 {
		return 0, ErrNotInteger
	}
	return n, nil
}

// Float reads the i-th word.
func (c *Call) Float(i int) (float64, error) { return ParseFloat(c.Args[i]) }

func ParseFloat(word []byte) (float64, error) {
	text := string(word)
	if bytes.ContainsAny(word, "xX") && !bytes.ContainsAny(word, "pP") {
		text += "p0" // C does not ask for the exponent of 0x10
	}
	f, err := strconv.ParseFloat(text, 64)
	if err != nil || math.IsNaN(f) || bytes.ContainsRune(word, '_') {
		return 0, ErrNotFloat
	}
	return f, nil
}

// FiniteFloat reads the i-th word, which is added to a number.
func (c *Call) FiniteFloat(i int) (float64, error) {
	f, err := c.Float(i)
	if math.IsInf(f, 0) {
		err = ErrInfinite
	}
	return f, err
}

// Read reads what stands under a key. If nothing of what is asked for shows, and the key
// has other kinds alone, that is an error.
func (c *Call) Read(l coordinator.Look, kind kv.ItemKind) (coordinator.Looked, error) {
	return c.ReadReserving(l, kind, &Reservation{Session: c.Session})
}

// ReadReserving is look with the room that counts the memory of the values.
func (c *Call) ReadReserving(l coordinator.Look, kind kv.ItemKind, held *Reservation) (coordinator.Looked, error) {
	l.Options, l.Kinds = c.Options(), true
	if len(l.Ranges) == 0 { // pages are bounded, and counted by who reads them
		l.Room = held
	}
	got, err := c.Query(l)
	if err == nil {
		err = held.Reserve(namedValueBytes(&got))
	}
	if err != nil {
		return coordinator.Looked{}, err
	}
	if !got.Shows() && holdsOnlyOtherTypes(got.Own.There, got.Kinds, kind) {
		return got, ErrWrongType
	}
	return got, nil
}

// Reservation holds the bytes of the values that one look reads until the answers are sent. It is
// asked before large ones are read.
type Reservation struct {
	Session Session
	Bytes   int
	// SmallOnly refuses a large value with a [LargeValueError].
	SmallOnly bool
}

// Reserve implements [coordinator.Room].
func (r *Reservation) Reserve(n int) error {
	if n <= r.Bytes {
		return nil
	}
	if r.SmallOnly && n >= largeValueBytes {
		return LargeValueError(n)
	}
	if err := r.Session.Reserve(n - r.Bytes); err != nil {
		return err
	}
	r.Bytes = n
	return nil
}

// namedValueBytes is how many bytes the answer has of values that were asked for by name.
func namedValueBytes(got *coordinator.Looked) int {
	n := len(got.Own.Data)
	for i := range got.Items {
		n += len(got.Items[i].Data)
	}
	return n
}

// holdsOnlyOtherTypes reports whether under a key stand other kinds than one, but not that one.
func holdsOnlyOtherTypes(value bool, items []kv.ItemKind, kind kv.ItemKind) bool {
	if kind == 0 {
		return !value && len(items) > 0
	}
	return !slices.Contains(items, kind) && (value || len(items) > 0)
}

// WrongArity is the error for too few or too many words.
func WrongArity(name string) error {
	return Error(fmt.Sprintf("ERR wrong number of arguments for '%s' command", name))
}
