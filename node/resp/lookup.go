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
func (c *Call) Lookup() (*Spec, error) {
	cmd := c.Env.Table.Find(c.Args)
	switch {
	case cmd == nil:
		return nil, c.unknownCommandError()
	case !cmd.AcceptsArgCount(len(c.Args)):
		return nil, WrongArity(c.fullName(cmd))
	}
	return cmd, nil
}

// IsUnsupported reports whether the command is one that Redis has and that Starling deliberately lacks.
func (c *Call) IsUnsupported() bool {
	_, known := alternativeTo(c.requestedName())
	return known
}

// Guard does a part of the command. If that panics, the command fails, and the node goes
// on.
func (c *Call) Guard(do func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			c.Env.Log.Error("a command of a Redis client panicked",
				zap.String("command", Lower(c.Args[0])), zap.Any("panic", p), zap.Stack("stack"))
			err = Errorf("the node failed at this command: its log says where")
		}
	}()
	return do()
}

// fullName is the name of a command as errors write it.
func (c *Call) fullName(cmd *Spec) string {
	if name := Lower(c.Args[0]); name != cmd.Name {
		return name + "|" + cmd.Name
	}
	return cmd.Name
}

// requestedName is the name of the command that the client wants, be it there or not: that of a
// subcommand has a stroke.
func (c *Call) requestedName() string {
	name := Lower(c.Args[0])
	if parent := c.Env.Table.byName[name]; parent != nil && len(parent.Subcommands) > 0 && len(c.Args) > 1 {
		name += "|" + Lower(c.Args[1])
	}
	return name
}

// clusterCommands are commands that clients send to clusters of Redis.
var clusterCommands = []string{"cluster", "asking", "readonly", "readwrite"}

// unknownCommandError is the error for a command that there is not.
func (c *Call) unknownCommandError() error {
	if way, known := alternativeTo(c.requestedName()); known {
		return Errorf("unknown command '%s': %s", c.requestedName(), way)
	}
	if parent := c.Env.Table.byName[Lower(c.Args[0])]; parent != nil {
		return Errorf("unknown subcommand '%.128s'. Try %s HELP.", c.Args[1], strings.ToUpper(parent.Name))
	}
	if slices.Contains(clusterCommands, Lower(c.Args[0])) {
		return Errorf("This instance has cluster support disabled")
	}
	var some strings.Builder
	for _, a := range c.Args[1:] {
		if some.Len() > 128 {
			break
		}
		some.WriteString("'" + string(a[:min(len(a), 128)]) + "' ")
	}
	return Errorf("unknown command '%.128s', with args beginning with: %s", c.Args[0], some.String())
}

// ParseTimeout reads from a word how long the command waits; zero: for ever. A negative place is counted from
// the last word on.
func (c *Call) ParseTimeout(at int) (time.Time, error) {
	if at < 0 {
		at += len(c.Args)
	}
	seconds, err := c.Float(at)
	return deadlineAfter(math.Ceil(seconds*1000), err, "a float")
}

// ParseTimeoutMillis is until for milliseconds.
func (c *Call) ParseTimeoutMillis(at int) (time.Time, error) {
	ms, err := c.Int(at)
	return deadlineAfter(float64(ms), err, "an integer")
}

// ForwardToHome has an owner of a key do the command, while no other program runs on the key.
func (c *Call) ForwardToHome(key kv.Key) error {
	answer, err := c.RunAtHome(key, c.Args...)
	c.Buf = append(c.Buf, answer...)
	return err
}

func handleHelp(c *Call) error {
	parent := c.Env.Table.byName[Lower(c.Args[0])]
	lines := make([]string, 1, 1+2*len(parent.Subcommands))
	lines[0] = strings.ToUpper(parent.Name) + " <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
	for _, s := range parent.Subcommands {
		lines = append(lines, strings.TrimSpace(strings.ToUpper(s.Name)+" "+s.Syntax), "    "+s.Summary)
	}
	c.WriteArray(len(lines))
	for _, l := range lines {
		c.WriteStatus(l)
	}
	return nil
}

func handleMemoryUsage(c *Call) error {
	key := c.Key(2)
	l := coordinator.Look{Options: c.Options(), Key: key, NoValues: true}
	for _, t := range typeNames[1:] {
		l.Ranges = append(l.Ranges, coordinator.Range{Kind: t.kind, Limit: minScanCount})
	}
	got, err := c.Store().Look(c.Ctx, l)
	if err != nil {
		return err
	}
	size, there := int64(recordOverhead+len(key.Name)), got.Own.There
	if there {
		value, err := c.Store().Look(c.Ctx, coordinator.Look{Options: c.Options(), Key: key})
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
		items, err := c.Store().Count(c.Ctx, c.Options(), key, l.Ranges[i].Kind)
		if err != nil {
			return err
		}
		some := 0
		for _, item := range p.Items {
			some += recordOverhead + len(item.Name) + len(item.Data)
		}
		size += int64(some) * int64(items) / int64(len(p.Items))
	}
	if there {
		c.WriteInt(size)
	} else {
		c.WriteNull()
	}
	return nil
}

func handleObjectEncoding(c *Call) error {
	kinds, err := c.Store().Stands(c.Ctx, c.Options(), c.Key(2))
	if err != nil {
		return err
	}
	kind := typeName(func(k kv.ItemKind) bool { return slices.Contains(kinds, k) })
	switch kind {
	case "none":
		c.WriteNull()
		return nil
	case "string":
		got, err := c.Read(coordinator.Look{Key: c.Key(2)}, 0)
		c.WriteText(stringEncoding(got.Own.Data))
		return err
	case "list":
		c.WriteText("quicklist")
	case "stream":
		c.WriteText("stream")
	default:
		c.WriteText("listpack")
	}
	return nil
}

func handleObjectRefCount(c *Call) error {
	kinds, err := c.Store().Stands(c.Ctx, c.Options(), c.Key(2))
	if len(kinds) == 0 {
		c.WriteNull()
		return err
	}
	c.WriteInt(1)
	return err
}

// IntrospectionCommand is the table entry of COMMAND, which describes the command table to clients.
var IntrospectionCommand = Spec{
	Name: "command", Arity: -1, Run: handleCommand, Summary: "Lists the commands.",
	Differs: "The answer has no key specifications.",
	Subcommands: []Spec{
		{Name: "count", Arity: 2, Run: handleCommandCount, Summary: "Counts the commands."},
		{Name: "docs", Syntax: "[command ...]", Arity: -2, Run: handleCommandDocs, Summary: "Returns what commands do."},
		{Name: "getkeys", Syntax: "command [arg ...]", Arity: -3, Run: handleCommandGetKeys, Summary: "Returns the keys of a command."},
		{Name: "info", Syntax: "[command ...]", Arity: -2, Run: handleCommandInfo, Summary: "Describes commands for programs."},
		{
			Name: "list", Syntax: "[FILTERBY MODULE module-name | ACLCAT category | PATTERN pattern]", Arity: -2, Run: handleCommandList,
			Summary: "Lists the names of commands.",
		},
		HelpSubcommand(),
	},
}

// MemoryCommand is the table entry of MEMORY.
var MemoryCommand = Spec{
	Name: "memory", Arity: -2, Summary: "Is about memory.",
	Subcommands: []Spec{
		{
			Name: "usage", Syntax: "key [SAMPLES count]", Arity: -3, Flags: Reads, Keys: KeySpec{First: 2, Last: 2, Step: 1}, Run: handleMemoryUsage,
			Summary: "Returns about how many bytes a key takes.",
		},
		HelpSubcommand(),
	},
}

// ObjectCommand is the table entry of OBJECT.
var ObjectCommand = Spec{
	Name: "object", Arity: -2, Summary: "Is about how keys are stored.",
	Subcommands: []Spec{
		{
			Name: "encoding", Syntax: "key", Arity: 3, Flags: Reads, Keys: KeySpec{First: 2, Last: 2, Step: 1}, Run: handleObjectEncoding,
			Summary: "Returns how a Redis would store the key.",
		},
		{
			Name: "refcount", Syntax: "key", Arity: 3, Flags: Reads, Keys: KeySpec{First: 2, Last: 2, Step: 1}, Run: handleObjectRefCount,
			Summary: "Returns 1 if the key exists.",
		},
		HelpSubcommand(),
	},
}
