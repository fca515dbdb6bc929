package replay

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// command is one Redis command or HTTP request.
type command struct {
	name     string   // such as "GET", "XINFO STREAM" or "GET /set/"
	args     []string // as sent to the cluster; for HTTP, the method, the target, and optionally a body and a header
	model    []string // the equivalent command for Redis
	route    *route   // nil for a Redis command
	readOnly bool
	ttl      ttl // the expiry that the command may set
}

// operation is a sequence of commands that must take effect atomically, between its begin and its end.
type operation struct {
	commands   []command
	replies    []linear.Reply // one for each command, if the outcome is OK
	outcome    linear.Outcome
	failure    string // why the outcome is not OK
	via        string // the command that carried the commands, such as EXEC or EVAL, if any
	node       string
	begin, end time.Time

	after   *operation // an operation of the same request that must take effect earlier
	watches string     // for WATCH: the key
	guard   *operation // for EXEC: the WATCH whose key must not have changed
}

func (o *operation) isReadOnly() bool {
	return !slices.ContainsFunc(o.commands, func(c command) bool { return !c.readOnly })
}

// Scope says how the keys of a history are related, and therefore which commands are atomic on them.
type Scope int

// The scopes of a history.
const (
	OneGroup      Scope = iota // all keys are in one group
	WholeDatabase              // like OneGroup, and no other history uses the database
	WholeCluster               // like WholeDatabase, and no other history has any keys
)

// Keys names the keys of a history. They must not exist when it begins.
type Keys struct {
	Database int
	Bucket   string
	Siblings bool // whether the bucket keeps concurrent values, which allows only HTTP requests
	Names    []string
	Scope    Scope
}

// History generates and records the requests on a few keys. Its methods are safe for concurrent use.
type History struct {
	Keys Keys

	mu         sync.Mutex
	generator  *generator
	operations []*operation
}

// NewHistory returns an empty history. Its number selects the data type and a few commands. Consecutive numbers go
// through all commands in turn.
func NewHistory(keys Keys, number uint64) *History {
	return &History{Keys: keys, generator: newGenerator(keys, number)}
}

func (h *History) record(operations ...*operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.operations = append(h.operations, operations...)
	for _, o := range operations {
		h.generator.streamIDs = appendStreamIDs(h.generator.streamIDs, o.replies)
	}
}

// sortedOperations returns the operations in the order in which they began.
func (h *History) sortedOperations() []*operation {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.SortedStableFunc(slices.Values(h.operations), func(a, b *operation) int { return a.begin.Compare(b.begin) })
}

// Counts summarizes a history.
type Counts struct {
	Commands  int      // commands that got a reply
	Unknown   int      // writes that may or may not take effect
	Refused   int      // operations that must not take effect
	Succeeded []string // the names of the commands and routes whose reply was not an error
	Expires   bool     // whether a command may have set a TTL that runs out during the test
}

// Count summarizes the operations so far.
func (h *History) Count() (n Counts) {
	for _, o := range h.sortedOperations() {
		n.Expires = n.Expires || slices.ContainsFunc(o.commands, func(c command) bool { return c.ttl.isShort() })
		switch {
		case o.outcome == linear.Failed:
			n.Refused++
		case o.outcome == linear.OK:
			n.Commands += len(o.commands)
			n.Succeeded = append(n.Succeeded, strings.Fields(o.via)...)
			for i, c := range o.commands {
				if o.replies[i].Kind != linear.Error {
					n.Succeeded = append(n.Succeeded, c.name)
				}
			}
		case !o.isReadOnly():
			n.Unknown++
		}
	}
	return n
}

var padding = regexp.MustCompile(`_{20,}`)

// describe returns the operation's line in a report, with times in milliseconds since zero.
func (o *operation) describe(zero time.Time) string {
	texts := make([]string, len(o.commands))
	for i, c := range o.commands {
		texts[i] = strings.Join(c.args, " ")
	}
	request := strings.Join(texts, "; ")
	if o.via != "" {
		request = fmt.Sprintf("%s(%s%s)", o.via, o.watches, request)
	}
	result := joinReplies(o.replies)
	if o.outcome == linear.Unknown {
		result = fmt.Sprintf("UNKNOWN %.160s", o.failure)
	}
	if o.outcome == linear.Failed {
		result = fmt.Sprintf("REFUSED %.160s", o.failure)
	}
	return fmt.Sprintf("%9.1f %9.1f %s  %s -> %s", o.begin.Sub(zero).Seconds()*1e3, o.end.Sub(zero).Seconds()*1e3, o.node, request, result)
}

func joinReplies(replies []linear.Reply) string {
	texts := make([]string, len(replies))
	for i, r := range replies {
		texts[i] = r.String()
	}
	return strings.Join(texts, "; ")
}
