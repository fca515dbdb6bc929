package resp

import (
	"maps"
	"slices"
	"strconv"
	"strings"
)

// command is a line of the table from which dispatch, COMMAND, access rights and the page
// docs/redis.md are made.
type command struct {
	name    string // in lower case
	syntax  string // of its arguments, as the manual of Redis writes it
	arity   int    // words with the name; -2: two or more
	flags   flags
	keys    keys
	summary string
	// differs says what is not as with a single Redis, in a sentence of the page.
	differs string
	run     func(*Call) error
	// wait says for what the command waits. Nil: it does not.
	wait *waits
	// subs are commands of two words, such as CLIENT ID. Their arity counts both.
	subs []command
}

// flags say what a command does, and where it may stand.
type flags uint16

const (
	reads      flags = 1 << iota // what stands under its keys
	writes                       // it
	fast                         // takes no longer the more there is
	admin                        // for operators
	pubsub                       // concerns messages
	noScript                     // not for scripts
	noAuth                       // also before the client has said who it is
	noMulti                      // is not queued by MULTI: runs at once
	session                      // changes what later commands of the connection mean
	scans                        // all keys of a database
	decides                      // by what stands under its key: it runs at an owner, as a script does
	asReader                     // needs a token that may read the database, though it concerns no key
	asWriter                     // or that may write it
	everywhere                   // and all others
	ordered                      // concerns a list or a stream, which needs a home: see [call.homeless]
)

// flagNames are those by which COMMAND tells of flags.
var flagNames = []struct {
	flag flags
	name string
}{
	{reads, "readonly"},
	{writes, "write"},
	{fast, "fast"},
	{admin, "admin"},
	{pubsub, "pubsub"},
	{noScript, "noscript"},
	{noAuth, "no_auth"},
}

// keys says which arguments are keys: from first to last, each step-th. A negative last
// counts from the end. Or a word says how many keys follow it, behind the first one if there is one.
type keys struct {
	first, last, step, counted int
	streams                    bool // the keys are the first half of the words after the option STREAMS
}

var (
	oneKey      = keys{first: 1, last: 1, step: 1}
	allKeys     = keys{first: 1, last: -1, step: 1}
	butLast     = keys{first: 1, last: -2, step: 1} // is a time
	secondKey   = keys{first: 2, last: 2, step: 1}
	streamKeys  = keys{streams: true}
	countedKeys = keys{counted: 1}
	twoKeys     = keys{first: 1, last: 2, step: 1}
	// storedKeys are a key and, behind a number, those from which it is made.
	storedKeys = keys{first: 1, last: 1, step: 1, counted: 2}
)

// in returns the places of the keys among the arguments.
func (k keys) in(args [][]byte) (at []int) {
	last := k.last
	if last < 0 {
		last += len(args)
	}
	if k.counted > 0 {
		if k.first > 0 {
			at = append(at, k.first)
		}
		n, _ := strconv.Atoi(string(args[k.counted]))
		k.first, last, k.step = k.counted+1, k.counted+min(n, len(args)), 1
	}
	if k.streams {
		word := readOption(args, "streams")
		if word == 0 {
			return nil
		}
		k.first, last, k.step = word+1, word+(len(args)-word-1)/2, 1
	}
	for i := k.first; k.first > 0 && i <= last && i < len(args); i += k.step {
		at = append(at, i)
	}
	return at
}

// family is a group of commands, which stands in a file of its own.
type family struct {
	name     string // by which COMMAND DOCS and ACL know it
	title    string // on the page
	commands []command
}

// families are all of them, in the order of the page.
func families() []family {
	return []family{
		{name: "string", title: "Strings", commands: stringCommands},
		{name: "bitmap", title: "Bits", commands: bitCommands},
		{name: "generic", title: "Keys", commands: slices.Concat(keyCommands, flushCommands)},
		{name: "hash", title: "Hashes", commands: hashCommands},
		{name: "set", title: "Sets", commands: setCommands},
		{name: "sorted-set", title: "Sorted sets", commands: slices.Concat(zsetCommands, zsetPopCommands)},
		{name: "list", title: "Lists", commands: slices.Concat(listCommands, listMoveCommands, listWaitCommands)},
		{name: "stream", title: "Streams", commands: streamCommands},
		{name: "stream", title: "Consumer groups", commands: consumerCommands},
		{name: "generic", title: "Several keys in one step", commands: moveCommands},
		{name: "scripting", title: "Scripts", commands: scriptCommands},
		{name: "transactions", title: "Transactions", commands: transactionCommands},
		{name: "pubsub", title: "Messages", commands: messageCommands},
		{name: "connection", title: "Connection", commands: connectionCommands},
		{name: "server", title: "Server", commands: serverCommands},
	}
}

// table finds commands.
type table struct {
	byName map[string]*command
	group  map[string]string // of a command
}

// newTable returns a table of the commands in the given families.
func newTable(all []family) *table {
	t := &table{byName: map[string]*command{}, group: map[string]string{}}
	for _, f := range all {
		for i := range f.commands {
			t.byName[f.commands[i].name], t.group[f.commands[i].name] = &f.commands[i], f.name
		}
	}
	return t
}

// longestName bounds the names that are looked up.
const longestName = 32

// find returns the command that a client names, nil if there is none. Where it has
// subcommands, that is the one that the next word names.
func (t *table) find(args [][]byte) *command {
	if len(args[0]) > longestName {
		return nil
	}
	var room [longestName]byte // spares each command an allocation
	name := append(room[:0], args[0]...)
	for i, b := range name {
		if 'A' <= b && b <= 'Z' {
			name[i] = b - 'A' + 'a'
		}
	}
	c := t.byName[string(name)]
	if c == nil || len(c.subs) == 0 || len(args) < 2 {
		return c
	}
	return c.sub(args[1])
}

func (c *command) sub(name []byte) *command {
	i := slices.IndexFunc(c.subs, func(s command) bool { return s.name == lower(name) })
	if i < 0 {
		return nil
	}
	return &c.subs[i]
}

// lower returns a name in lower case. That of a command in capitals or small letters does
// not allocate more than once.
func lower(name []byte) string {
	if len(name) > longestName {
		return ""
	}
	return strings.ToLower(string(name))
}

// names lists the commands by name.
func (t *table) names() []string { return slices.Sorted(maps.Keys(t.byName)) }

// takes reports whether a command may have so many words.
func (c *command) takes(words int) bool {
	if c.arity < 0 {
		return words >= -c.arity
	}
	return words == c.arity
}
