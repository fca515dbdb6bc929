package command

import (
	"slices"
	"strconv"

	"github.com/starling-kv/starling/kv"
)

// Spec describes one command. Dispatch, authorization, the COMMAND command and the table in docs/reference/redis.md are
// all derived from it.
type Spec struct {
	Name    string // the command's name in lower case
	Syntax  string // the command's arguments, in the notation of the Redis manual
	Arity   int    // number of arguments including the name; -n means at least n
	Flags   Flags
	Keys    KeySpec
	Summary string
	// Differs describes how the command differs from Redis, as a sentence for docs/reference/redis.md.
	Differs string
	Run     func(*Call) error
	// Blocking describes how the command blocks. It is nil for commands that never block.
	Blocking *Blocking
	// Subcommands lists commands with a two-word name, such as CLIENT ID. Their arity counts both words.
	Subcommands []Spec
}

// Flags describes what a command does and where it is allowed.
type Flags uint16

// The flags of a command.
const (
	Reads          Flags = 1 << iota // reads data
	Writes                           // writes data
	Fast                             // takes about the same time regardless of the amount of data
	Admin                            // requires the admin role
	PubSub                           // belongs to pub/sub
	NoScript                         // cannot be called from a script
	NoAuth                           // is allowed before authentication
	NoMulti                          // runs immediately inside MULTI instead of being queued
	ChangesSession                   // changes the meaning of later commands on the connection
	ScansKeys                        // visits all keys of a database
	RunsAtHome                       // is a read-modify-write, and runs atomically at the replica that orders the key's writes
	NeedsRead                        // requires read access to the database although it reads no key
	NeedsWrite                       // requires write access to the database although it writes no key
	NeedsWriteAll                    // requires write access to all buckets
	NeedsHome                        // works on a list or stream, which requires a linearizable bucket
	Iterates                         // returns a page and a cursor, and so promises no snapshot
)

// flagNames lists the flags that COMMAND reports, with their Redis names.
var flagNames = []struct {
	flag Flags
	name string
}{
	{Reads, "readonly"},
	{Writes, "write"},
	{Fast, "fast"},
	{Admin, "admin"},
	{PubSub, "pubsub"},
	{NoScript, "noscript"},
	{NoAuth, "no_auth"},
}

// KeySpec says which arguments of a command are keys: every Step-th argument from First to Last, where a
// negative Last counts from the end.
//
// If CountAt is set, the argument at that position is a count, and that many keys follow it. A nonzero First
// is then the position of one extra key, such as the destination of ZUNIONSTORE.
type KeySpec struct {
	First, Last, Step, CountAt int
	Streams                    bool // the keys are the first half of the arguments after the option STREAMS
	Sorts                      bool // the option STORE names one more key, and patterns may name others of the same group
}

// These KeySpecs describe the usual positions of keys among a command's arguments.
var (
	OneKey      = KeySpec{First: 1, Last: 1, Step: 1}
	AllKeys     = KeySpec{First: 1, Last: -1, Step: 1}
	AllButLast  = KeySpec{First: 1, Last: -2, Step: 1} // the last argument is a timeout
	SecondKey   = KeySpec{First: 2, Last: 2, Step: 1}
	StreamKeys  = KeySpec{Streams: true}
	CountedKeys = KeySpec{CountAt: 1}
	TwoKeys     = KeySpec{First: 1, Last: 2, Step: 1}
	SortKeys    = KeySpec{First: 1, Last: 1, Step: 1, Sorts: true}
	// DestAndCountedKeys describes "destination numkeys key...".
	DestAndCountedKeys = KeySpec{First: 1, Last: 1, Step: 1, CountAt: 2}
)

// Positions returns the positions of the keys in args.
func (k KeySpec) Positions(args [][]byte) (at []int) {
	if k.Sorts {
		return findSortKeys(args)
	}
	last := k.Last
	if last < 0 {
		last += len(args)
	}
	if k.CountAt > 0 {
		if k.First > 0 {
			at = append(at, k.First)
		}
		n, _ := strconv.Atoi(string(args[k.CountAt]))
		k.First, last, k.Step = k.CountAt+1, k.CountAt+min(n, len(args)), 1
	}
	if k.Streams {
		streams := StreamOptionPosition(args, "streams")
		if streams == 0 {
			return nil
		}
		k.First, last, k.Step = streams+1, streams+(len(args)-streams-1)/2, 1
	}
	if last = min(last, len(args)-1); k.First <= 0 || last < k.First {
		return at
	}
	at = slices.Grow(at, last-k.First+1)
	for i := k.First; i <= last; i += k.Step {
		at = append(at, i)
	}
	return at
}

// findSortKeys returns the positions of the source of SORT and of its destination, if it has one.
func findSortKeys(args [][]byte) []int {
	at := []int{1}
	for i := 2; i+1 < len(args); i++ {
		switch Lower(args[i]) {
		case "by", "get":
			i++
		case "store":
			i++
			at = append(at[:1], i)
		}
	}
	return at
}

// Family is a set of related Redis commands, such as those on hashes.
type Family struct {
	Name     string // name of the family in COMMAND DOCS and ACL CAT
	Title    string // heading in docs/reference/redis.md
	Commands []Spec
}

// Table looks up commands by name. It is immutable.
type Table struct {
	byName   map[string]*Spec
	familyOf map[string]string // name of each command's family
}

// NewTable returns a table of the commands in the given families.
func NewTable(all []Family) *Table {
	t := &Table{byName: map[string]*Spec{}, familyOf: map[string]string{}}
	for _, f := range all {
		for i := range f.Commands {
			t.byName[f.Commands[i].Name], t.familyOf[f.Commands[i].Name] = &f.Commands[i], f.Name
		}
	}
	return t
}

// maxNameLength limits the length of command and option names that are looked up.
const maxNameLength = 32

// Find returns the entry of the command or subcommand that args names, or nil if there is none.
func (t *Table) Find(args [][]byte) *Spec {
	if len(args[0]) > maxNameLength {
		return nil
	}
	var room [maxNameLength]byte // lower-case the name on the stack, to avoid an allocation per command
	name := append(room[:0], args[0]...)
	for i, b := range name {
		if 'A' <= b && b <= 'Z' {
			name[i] = b - 'A' + 'a'
		}
	}
	c := t.byName[string(name)]
	if c == nil || len(c.Subcommands) == 0 || len(args) < 2 {
		return c
	}
	return c.findSubcommand(args[1])
}

func (c *Spec) findSubcommand(name []byte) *Spec {
	i := slices.IndexFunc(c.Subcommands, func(s Spec) bool { return s.Name == Lower(name) })
	if i < 0 {
		return nil
	}
	return &c.Subcommands[i]
}

// FullNames returns the name of each command and subcommand, such as "get" or "client|id".
func (t *Table) FullNames() map[*Spec]string {
	names := make(map[*Spec]string)
	for name, cmd := range t.byName {
		names[cmd] = name
		for i := range cmd.Subcommands {
			names[&cmd.Subcommands[i]] = name + "|" + cmd.Subcommands[i].Name
		}
	}
	return names
}

// AcceptsArgCount reports whether the command can have n arguments, including its name.
func (c *Spec) AcceptsArgCount(args int) bool {
	if c.Arity < 0 {
		return args >= -c.Arity
	}
	return args == c.Arity
}

// FindWithKeys returns a command's table entry and the names of the keys that it reads or writes. It returns
// nil if the command is invalid, changes the session, or may access keys that it does not name.
func (t *Table) FindWithKeys(args [][]byte) (cmd *Spec, names [][]byte) {
	cmd = t.Find(args)
	if cmd == nil || cmd.Flags&(ChangesSession|ScansKeys|NoMulti) != 0 || !cmd.AcceptsArgCount(len(args)) {
		return nil, nil
	}
	if cmd.Flags&(Reads|Writes) == 0 {
		return cmd, nil
	}
	if cmd.Keys == OneKey && len(args) > 1 { // the common case needs no allocation
		return cmd, args[1:2:2]
	}
	for _, at := range cmd.Keys.Positions(args) {
		names = append(names, args[at])
	}
	if len(names) == 0 { // a script without declared keys may still use one
		return nil, nil
	}
	return cmd, names
}

// FindWithOneKey is like [Table.FindWithKeys] for a command with exactly one key. It returns nil for all
// other commands.
func (t *Table) FindWithOneKey(args [][]byte) (*Spec, []byte) {
	cmd, names := t.FindWithKeys(args)
	if len(names) != 1 {
		return nil, nil
	}
	return cmd, names[0]
}

// Blocking describes a command that can wait for data, such as BLPOP. The server does the waiting. The
// command's handler just replies with a null if there is no data.
type Blocking struct {
	Kind kv.ItemKind // type of the collection that the command waits for
	// TimeoutAt is the position of the timeout in seconds, counted from the end if it is negative. If it is
	// 0, the command blocks only with the option BLOCK, which is followed by a timeout in milliseconds.
	TimeoutAt int
	Moves     bool // the command moves an element from its first key to its second
}

// TimeoutPosition returns the position of the timeout argument, and reports whether the command blocks with
// these arguments. The receiver may be nil.
func (w *Blocking) TimeoutPosition(args [][]byte) (at int, blocks bool) {
	switch {
	case w == nil:
		return 0, false
	case w.TimeoutAt < 0:
		return len(args) + w.TimeoutAt, true
	case w.TimeoutAt > 0:
		return w.TimeoutAt, true
	}
	at = StreamOptionPosition(args, "block")
	return at + 1, at > 0
}

// BlockingNote is the [Spec.Differs] text of all blocking commands.
const BlockingNote = "See [below](#clients-that-wait)."
