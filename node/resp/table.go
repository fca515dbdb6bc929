package resp

import (
	"maps"
	"slices"
	"strconv"
	"strings"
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

// commandFamilies are all of them, in the order of the page.
func commandFamilies() []Family {
	return []Family{
		{Name: "string", Title: "Strings", Commands: StringCommands},
		{Name: "bitmap", Title: "Bits", Commands: BitCommands},
		{Name: "generic", Title: "Keys", Commands: slices.Concat(KeyCommands, flushCommands)},
		{Name: "hash", Title: "Hashes", Commands: HashCommands},
		{Name: "set", Title: "Sets", Commands: SetCommands},
		{Name: "sorted-set", Title: "Sorted sets", Commands: slices.Concat(SortedSetCommands, SortedSetPopCommands)},
		{Name: "list", Title: "Lists", Commands: slices.Concat(ListCommands, ListMoveCommands, BlockingListCommands)},
		{Name: "stream", Title: "Streams", Commands: StreamCommands},
		{Name: "stream", Title: "Consumer groups", Commands: ConsumerGroupCommands},
		{Name: "generic", Title: "Several keys in one step", Commands: MultiKeyCommands},
		{Name: "scripting", Title: "Scripts", Commands: scriptCommands},
		{Name: "transactions", Title: "Transactions", Commands: transactionCommands},
		{Name: "pubsub", Title: "Messages", Commands: pubSubCommands},
		{Name: "connection", Title: "Connection", Commands: connectionCommands},
		{Name: "server", Title: "Server", Commands: serverCommands},
	}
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

// Lower returns a name in lower case. That of a command in capitals or small letters does
// not allocate more than once.
func Lower(name []byte) string {
	if len(name) > maxNameLength {
		return ""
	}
	return strings.ToLower(string(name))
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
