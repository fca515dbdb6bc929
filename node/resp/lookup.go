package resp

import (
	"math"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// Lookup returns the table entry of the command. It returns an error if the command is unknown or has the wrong number
// of arguments.
func (c *Call) Lookup() (*command, error) {
	cmd := c.Env.Table.find(c.args)
	switch {
	case cmd == nil:
		return nil, c.unknown()
	case !cmd.takes(len(c.args)):
		return nil, wrongArity(c.spelled(cmd))
	}
	return cmd, nil
}

// IsUnsupported reports whether the command is one that Redis has and that Starling deliberately lacks.
func (c *Call) IsUnsupported() bool {
	_, known := instead(c.named())
	return known
}

// guarded does a part of the command. If that panics, the command fails, and the node goes
// on.
func (c *Call) guarded(do func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			c.Env.Log.Error("a command of a Redis client panicked",
				zap.String("command", lower(c.args[0])), zap.Any("panic", p), zap.Stack("stack"))
			err = failf("the node failed at this command: its log says where")
		}
	}()
	return do()
}

// spelled is the name of a command as errors write it.
func (c *Call) spelled(cmd *command) string {
	if name := lower(c.args[0]); name != cmd.name {
		return name + "|" + cmd.name
	}
	return cmd.name
}

// named is the name of the command that the client wants, be it there or not: that of a
// subcommand has a stroke.
func (c *Call) named() string {
	name := lower(c.args[0])
	if parent := c.Env.Table.byName[name]; parent != nil && len(parent.subs) > 0 && len(c.args) > 1 {
		name += "|" + lower(c.args[1])
	}
	return name
}

// ofClusters are commands that clients send to clusters of Redis.
var ofClusters = []string{"cluster", "asking", "readonly", "readwrite"}

// unknown is the error for a command that there is not.
func (c *Call) unknown() error {
	if way, known := instead(c.named()); known {
		return failf("unknown command '%s': %s", c.named(), way)
	}
	if parent := c.Env.Table.byName[lower(c.args[0])]; parent != nil {
		return failf("unknown subcommand '%.128s'. Try %s HELP.", c.args[1], strings.ToUpper(parent.name))
	}
	if slices.Contains(ofClusters, lower(c.args[0])) {
		return failf("This instance has cluster support disabled")
	}
	var some strings.Builder
	for _, a := range c.args[1:] {
		if some.Len() > 128 {
			break
		}
		some.WriteString("'" + string(a[:min(len(a), 128)]) + "' ")
	}
	return failf("unknown command '%.128s', with args beginning with: %s", c.args[0], some.String())
}

// until reads from a word how long the command waits; zero: for ever. A negative place is counted from
// the last word on.
func (c *Call) until(at int) (time.Time, error) {
	if at < 0 {
		at += len(c.args)
	}
	seconds, err := c.float(at)
	return endAfter(math.Ceil(seconds*1000), err, "a float")
}

// untilMS is until for milliseconds.
func (c *Call) untilMS(at int) (time.Time, error) {
	ms, err := c.integer(at)
	return endAfter(float64(ms), err, "an integer")
}

// atOwner has an owner of a key do the command, while no other program runs on the key.
func (c *Call) atOwner(key kv.Key) error {
	answer, err := c.runAtOwner(key, c.args...)
	c.b = append(c.b, answer...)
	return err
}

func help(c *Call) error {
	parent := c.Env.Table.byName[lower(c.args[0])]
	lines := make([]string, 1, 1+2*len(parent.subs))
	lines[0] = strings.ToUpper(parent.name) + " <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
	for _, s := range parent.subs {
		lines = append(lines, strings.TrimSpace(strings.ToUpper(s.name)+" "+s.syntax), "    "+s.summary)
	}
	c.array(len(lines))
	for _, l := range lines {
		c.status(l)
	}
	return nil
}

func memoryUsage(c *Call) error {
	key := c.key(2)
	l := coordinator.Look{Options: c.options(), Key: key, NoValues: true}
	for _, t := range typeNames[1:] {
		l.Ranges = append(l.Ranges, coordinator.Range{Kind: t.kind, Limit: leastScan})
	}
	got, err := c.data().Look(c.ctx, l)
	if err != nil {
		return err
	}
	size, there := int64(overhead+len(key.Name)), got.Own.There
	if there {
		value, err := c.data().Look(c.ctx, coordinator.Look{Options: c.options(), Key: key})
		if err != nil {
			return err
		}
		size += int64(len(value.Own.Data))
	}
	for i, p := range got.Pages {
		if len(p.Items) == 0 {
			continue
		}
		there = true
		items, err := c.data().Count(c.ctx, c.options(), key, l.Ranges[i].Kind)
		if err != nil {
			return err
		}
		some := 0
		for _, item := range p.Items {
			some += overhead + len(item.Name) + len(item.Data)
		}
		size += int64(some) * int64(items) / int64(len(p.Items))
	}
	if there {
		c.int(size)
	} else {
		c.null()
	}
	return nil
}

func encoding(c *Call) error {
	kinds, err := c.data().Stands(c.ctx, c.options(), c.key(2))
	if err != nil {
		return err
	}
	kind := typeOf(func(k kv.ItemKind) bool { return slices.Contains(kinds, k) })
	switch kind {
	case "none":
		c.null()
		return nil
	case "string":
		got, err := c.look(coordinator.Look{Key: c.key(2)}, 0)
		c.text(encodingOf(got.Own.Data))
		return err
	case "list":
		c.text("quicklist")
	case "stream":
		c.text("stream")
	default:
		c.text("listpack")
	}
	return nil
}

func countReferences(c *Call) error {
	kinds, err := c.data().Stands(c.ctx, c.options(), c.key(2))
	if len(kinds) == 0 {
		c.null()
		return err
	}
	c.int(1)
	return err
}

// IntrospectionCommand is the table entry of COMMAND, which describes the command table to clients.
var IntrospectionCommand = command{
	name: "command", arity: -1, run: describeAll, summary: "Lists the commands.",
	differs: "The answer has no key specifications.",
	subs: []command{
		{name: "count", arity: 2, run: countCommands, summary: "Counts the commands."},
		{name: "docs", syntax: "[command ...]", arity: -2, run: document, summary: "Returns what commands do."},
		{name: "getkeys", syntax: "command [arg ...]", arity: -3, run: keysOf, summary: "Returns the keys of a command."},
		{name: "info", syntax: "[command ...]", arity: -2, run: describeSome, summary: "Describes commands for programs."},
		{
			name: "list", syntax: "[FILTERBY MODULE module-name | ACLCAT category | PATTERN pattern]", arity: -2, run: nameCommands,
			summary: "Lists the names of commands.",
		},
		helpSub(),
	},
}

// MemoryCommand is the table entry of MEMORY.
var MemoryCommand = command{
	name: "memory", arity: -2, summary: "Is about memory.",
	subs: []command{
		{
			name: "usage", syntax: "key [SAMPLES count]", arity: -3, flags: reads, keys: keys{first: 2, last: 2, step: 1}, run: memoryUsage,
			summary: "Returns about how many bytes a key takes.",
		},
		helpSub(),
	},
}

// ObjectCommand is the table entry of OBJECT.
var ObjectCommand = command{
	name: "object", arity: -2, summary: "Is about how keys are stored.",
	subs: []command{
		{
			name: "encoding", syntax: "key", arity: 3, flags: reads, keys: keys{first: 2, last: 2, step: 1}, run: encoding,
			summary: "Returns how a Redis would store the key.",
		},
		{
			name: "refcount", syntax: "key", arity: 3, flags: reads, keys: keys{first: 2, last: 2, step: 1}, run: countReferences,
			summary: "Returns 1 if the key exists.",
		},
		helpSub(),
	},
}
