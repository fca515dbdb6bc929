package command

import (
	"maps"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/kv"
)

// Spec is a line of the table from which dispatch, COMMAND, access rights and the page
// docs/redis.md are made.
type Spec struct {
	Name    string // in lower case
	Syntax  string // of its arguments, as the manual of Redis writes it
	Arity   int    // words with the name; -2: two or more
	Flags   Flags
	Keys    KeySpec
	Summary string
	// Differs says what is not as with a single Redis, in a sentence of the page.
	Differs string
	Run     func(*Call) error
	// Blocking says for what the command waits. Nil: it does not.
	Blocking *Blocking
	// Subcommands are commands of two words, such as CLIENT ID. Their arity counts both.
	Subcommands []Spec
}

// Flags say what a command does, and where it may stand.
type Flags uint16

const (
	Reads          Flags = 1 << iota // what stands under its keys
	Writes                           // it
	Fast                             // takes no longer the more there is
	Admin                            // for operators
	PubSub                           // concerns messages
	NoScript                         // not for scripts
	NoAuth                           // also before the client has said who it is
	NoMulti                          // is not queued by MULTI: runs at once
	ChangesSession                   // changes what later commands of the connection mean
	ScansKeys                        // all keys of a database
	RunsAtHome                       // by what stands under its key: it runs at an owner, as a script does
	NeedsRead                        // needs a token that may read the database, though it concerns no key
	NeedsWrite                       // or that may write it
	NeedsWriteAll                    // and all others
	NeedsHome                        // concerns a list or a stream, which needs a home: see [call.noHomesError]
)

// flagNames are those by which COMMAND tells of flags.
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

// KeySpec says which arguments are keys: from first to last, each step-th. A negative last
// counts from the end. Or a word says how many keys follow it, behind the first one if there is one.
type KeySpec struct {
	First, Last, Step, CountAt int
	Streams                    bool // the keys are the first half of the words after the option STREAMS
}

var (
	OneKey      = KeySpec{First: 1, Last: 1, Step: 1}
	AllKeys     = KeySpec{First: 1, Last: -1, Step: 1}
	AllButLast  = KeySpec{First: 1, Last: -2, Step: 1} // is a time
	SecondKey   = KeySpec{First: 2, Last: 2, Step: 1}
	StreamKeys  = KeySpec{Streams: true}
	CountedKeys = KeySpec{CountAt: 1}
	TwoKeys     = KeySpec{First: 1, Last: 2, Step: 1}
	// DestAndCountedKeys are a key and, behind a number, those from which it is made.
	DestAndCountedKeys = KeySpec{First: 1, Last: 1, Step: 1, CountAt: 2}
)

// Positions returns the places of the keys among the arguments.
func (k KeySpec) Positions(args [][]byte) (at []int) {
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
		word := StreamOptionPosition(args, "streams")
		if word == 0 {
			return nil
		}
		k.First, last, k.Step = word+1, word+(len(args)-word-1)/2, 1
	}
	for i := k.First; k.First > 0 && i <= last && i < len(args); i += k.Step {
		at = append(at, i)
	}
	return at
}

// Family is a group of commands, which stands in a file of its own.
type Family struct {
	Name     string // by which COMMAND DOCS and ACL know it
	Title    string // on the page
	Commands []Spec
}

// Table finds commands.
type Table struct {
	byName   map[string]*Spec
	familyOf map[string]string // of a command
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

// maxNameLength bounds the names that are looked up.
const maxNameLength = 32

// Find returns the command that a client names, nil if there is none. Where it has
// subcommands, that is the one that the next word names.
func (t *Table) Find(args [][]byte) *Spec {
	if len(args[0]) > maxNameLength {
		return nil
	}
	var room [maxNameLength]byte // spares each command an allocation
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

// sortedNames lists the commands by name.
func (t *Table) sortedNames() []string { return slices.Sorted(maps.Keys(t.byName)) }

// AcceptsArgCount reports whether a command may have so many words.
func (c *Spec) AcceptsArgCount(words int) bool {
	if c.Arity < 0 {
		return words >= -c.Arity
	}
	return words == c.Arity
}

// FindWithKeys returns a command that concerns keys that it names, or none, and nothing else, with their
// names; nil for all others.
func (t *Table) FindWithKeys(args [][]byte) (cmd *Spec, names [][]byte) {
	cmd = t.Find(args)
	if cmd == nil || cmd.Flags&(ChangesSession|ScansKeys|NoMulti) != 0 || !cmd.AcceptsArgCount(len(args)) {
		return nil, nil
	}
	if cmd.Flags&(Reads|Writes) == 0 {
		return cmd, nil
	}
	for _, at := range cmd.Keys.Positions(args) {
		names = append(names, args[at])
	}
	if len(names) == 0 { // a script finds out what it wants
		return nil, nil
	}
	return cmd, names
}

// FindWithOneKey returns a command that concerns one key and nothing else, with the key; nil for
// all others.
func (t *Table) FindWithOneKey(args [][]byte) (*Spec, []byte) {
	cmd, names := t.FindWithKeys(args)
	if len(names) != 1 {
		return nil, nil
	}
	return cmd, names[0]
}

// This file reads commands that may wait. One that names several keys looks at each by itself, at the
// home of that key.

// Blocking says how a command waits. Its handler answers nothing if there is nothing to take.
type Blocking struct {
	Kind kv.ItemKind // of what it takes
	// TimeoutAt is the place of the word that says how long it waits; negative: counted from the last.
	// 0: the word follows BLOCK, without which the command does not wait, and has milliseconds.
	TimeoutAt int
	Moves     bool // from its first key to the second
}

// TimeoutPosition returns where the word is that says how long a command waits. It does not wait without.
func (w *Blocking) TimeoutPosition(args [][]byte) (at int, asked bool) {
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

// BlockingNote is what is other than with a single Redis.
const BlockingNote = "See [below](#clients-that-wait)."
