package command

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/redis/proto"
)

// IntrospectionCommand is the table entry of COMMAND, which describes the command table to clients.
var IntrospectionCommand = Spec{
	Name: "command", Arity: -1, Run: handleCommand, Summary: "Lists the commands.",
	Differs: "The reply has no key specifications.",
	Subcommands: []Spec{
		{Name: "count", Arity: 2, Run: handleCommandCount, Summary: "Counts the commands."},
		{Name: "docs", Syntax: "[command ...]", Arity: -2, Run: handleCommandDocs, Summary: "Returns the documentation of commands."},
		{Name: "getkeys", Syntax: "command [arg ...]", Arity: -3, Run: handleCommandGetKeys, Summary: "Returns the keys of a command."},
		{
			Name: "info", Syntax: "[command ...]", Arity: -2, Run: handleCommandInfo,
			Summary: "Returns the arity, flags and key positions of commands.",
		},
		{
			Name: "list", Syntax: "[FILTERBY MODULE module-name | ACLCAT category | PATTERN pattern]", Arity: -2, Run: handleCommandList,
			Summary: "Lists the names of commands.",
		},
		HelpSubcommand(),
	},
}

// listSorted returns the commands in alphabetical order.
func (t *Table) listSorted() []*Spec {
	return slices.SortedFunc(maps.Values(t.byName), func(a, b *Spec) int { return strings.Compare(a.Name, b.Name) })
}

func handleCommand(c *Call) error {
	all := c.Env.Table.listSorted()
	c.WriteArray(len(all))
	for _, cmd := range all {
		c.writeCommandInfo(cmd, cmd.Name)
	}
	return nil
}

func handleCommandInfo(c *Call) error {
	if len(c.Args) == 2 {
		return handleCommand(c)
	}
	c.WriteArray(len(c.Args) - 2)
	for _, name := range c.Args[2:] {
		start := len(c.Buf)
		if cmd := c.Env.Table.Find([][]byte{name}); cmd != nil {
			c.writeCommandInfo(cmd, cmd.Name)
		} else {
			c.WriteNullArray()
		}
		// reserve memory, because repeating one command name can make the reply huge
		if err := c.Reserve(len(c.Buf) - start); err != nil {
			return err
		}
	}
	return nil
}

// writeCommandInfo writes the COMMAND INFO entry of a command, including the entries of its subcommands.
func (c *Call) writeCommandInfo(cmd *Spec, name string) {
	c.WriteArray(10)
	c.WriteText(name)
	c.WriteInt(int64(cmd.Arity))
	var is []string
	for _, f := range flagNames {
		if cmd.Flags&f.flag != 0 {
			is = append(is, f.name)
		}
	}
	if cmd.NeedsSpace() {
		is = slices.Insert(is, slices.Index(is, "write")+1, "denyoom")
	}
	if cmd.Blocking != nil {
		is = append(is, "blocking")
	}
	if cmd.Keys.CountAt > 0 || cmd.Keys.Streams || cmd.Keys.Sorts {
		is = append(is, "movablekeys")
	}
	c.writeStatusSet(is)
	c.WriteInt(int64(cmd.Keys.First))
	c.WriteInt(int64(cmd.Keys.Last))
	c.WriteInt(int64(cmd.Keys.Step))
	c.writeStatusSet(c.Env.Table.aclCategories(cmd, name))
	c.WriteArray(0)
	c.WriteArray(0)
	c.WriteArray(len(cmd.Subcommands))
	for _, sub := range cmd.Subcommands {
		c.writeCommandInfo(&sub, name+"|"+sub.Name)
	}
}

func (c *Call) writeStatusSet(list []string) {
	c.WriteSet(len(list))
	for _, s := range list {
		c.WriteStatus(s)
	}
}

// categoryByFamily maps the name of a command family to its ACL category, where the two differ.
var categoryByFamily = map[string]string{
	"generic": "keyspace", "sorted-set": "sortedset", "transactions": "transaction", "server": "connection",
}

// aclCategories returns the ACL categories of a command.
func (t *Table) aclCategories(cmd *Spec, name string) []string {
	parent, _, _ := strings.Cut(name, "|")
	group := t.familyOf[parent]
	list := []string{"@" + cmp.Or(categoryByFamily[group], group), "@slow"}
	if cmd.Flags&Fast != 0 {
		list[1] = "@fast"
	}
	if cmd.Flags&Admin != 0 {
		list = append(list, "@admin", "@dangerous")
	}
	// KEYS is slow, and FLUSHDB and FLUSHALL delete all keys
	if cmd.Flags&ScansKeys != 0 && (cmd.Flags&Writes != 0 || cmd.Name == "keys") {
		list = append(list, "@dangerous")
	}
	if cmd.Flags&Reads != 0 {
		list = append(list, "@read")
	}
	if cmd.Flags&Writes != 0 {
		list = append(list, "@write")
	}
	if cmd.Blocking != nil {
		list = append(list, "@blocking")
	}
	return list
}

// emptyCategories are Redis categories that ACL CAT accepts even if no command belongs to them.
var emptyCategories = []string{"list", "bitmap", "hyperloglog", "geo", "stream"}

// HandleACLCat implements ACL CAT.
func HandleACLCat(c *Call) error {
	if len(c.Args) > 3 {
		return proto.WrongArity("acl|cat")
	}
	members := map[string][]string{}
	add := func(cmd *Spec, name string) {
		for _, of := range c.Env.Table.aclCategories(cmd, name) {
			members[of[1:]] = append(members[of[1:]], name)
		}
	}
	for _, cmd := range c.Env.Table.listSorted() {
		if len(cmd.Subcommands) == 0 {
			add(cmd, cmd.Name)
		}
		for _, sub := range cmd.Subcommands {
			add(&sub, cmd.Name+"|"+sub.Name)
		}
	}
	if len(c.Args) == 2 {
		c.WriteTexts(slices.Sorted(maps.Keys(members)))
		return nil
	}
	of := members[Lower(c.Args[2])]
	if of == nil && !slices.Contains(emptyCategories, Lower(c.Args[2])) {
		return proto.Errorf("Unknown category '%.128s'", c.Args[2])
	}
	c.WriteTexts(of)
	return nil
}

func handleCommandCount(c *Call) error {
	c.WriteInt(int64(len(c.Env.Table.byName)))
	return nil
}

func handleCommandList(c *Call) error {
	wanted := func(*Spec) bool { return true }
	switch {
	case len(c.Args) == 2:
	case len(c.Args) != 5 || !c.IsOption(2, "FILTERBY"):
		return proto.ErrSyntax
	case c.IsOption(3, "PATTERN"):
		wanted = func(cmd *Spec) bool { return proto.Match(c.Args[4], []byte(cmd.Name)) }
	case c.IsOption(3, "ACLCAT"):
		of := "@" + Lower(c.Args[4])
		wanted = func(cmd *Spec) bool { return slices.Contains(c.Env.Table.aclCategories(cmd, cmd.Name), of) }
	case c.IsOption(3, "MODULE"):
		wanted = func(*Spec) bool { return false }
	default:
		return proto.ErrSyntax
	}
	var names []string
	for _, cmd := range c.Env.Table.listSorted() {
		if wanted(cmd) {
			names = append(names, cmd.Name)
		}
	}
	c.WriteTexts(names)
	return nil
}

func handleCommandDocs(c *Call) error {
	var all []*Spec
	if len(c.Args) == 2 {
		all = c.Env.Table.listSorted()
	}
	for _, name := range c.Args[2:] {
		if cmd := c.Env.Table.Find([][]byte{name}); cmd != nil {
			all = append(all, cmd)
		}
	}
	c.WriteMap(len(all))
	for _, cmd := range all {
		start := len(c.Buf)
		c.WriteText(cmd.Name)
		c.writeCommandDocs(cmd, cmd.Name)
		if err := c.Reserve(len(c.Buf) - start); err != nil {
			return err
		}
	}
	return nil
}

// writeCommandDocs writes the COMMAND DOCS entry of a command, which redis-cli uses for hints while the user
// types.
func (c *Call) writeCommandDocs(cmd *Spec, name string) {
	parent, _, _ := strings.Cut(name, "|")
	args, subcommands := splitSyntax(cmd.Syntax), cmd.Subcommands
	parts := 2
	if len(args) > 0 {
		parts++
	}
	if len(subcommands) > 0 {
		parts++
	}
	c.WriteMap(parts)
	c.WriteText("summary")
	c.WriteText(strings.TrimSuffix(cmd.Summary, "."))
	c.WriteText("group")
	c.WriteText(c.Env.Table.familyOf[parent])
	if len(args) > 0 {
		c.WriteText("arguments")
		c.WriteArray(len(args))
		for _, w := range args {
			c.writeArgumentDocs(w)
		}
	}
	if len(subcommands) > 0 {
		c.WriteText("subcommands")
		c.WriteMap(len(subcommands))
		for _, sub := range subcommands {
			c.WriteText(name + "|" + sub.Name)
			c.writeCommandDocs(&sub, name+"|"+sub.Name)
		}
	}
}

func (c *Call) writeArgumentDocs(arg string) {
	inner, optional := strings.CutPrefix(arg, "[")
	if optional {
		inner = strings.TrimSuffix(inner, "]")
		c.WriteMap(4)
	} else {
		c.WriteMap(3)
	}
	c.WriteText("name")
	c.WriteText(inner)
	c.WriteText("type")
	c.WriteText("string")
	c.WriteText("display_text")
	c.WriteText(inner)
	if optional {
		c.WriteText("flags")
		c.WriteArray(1)
		c.WriteStatus("optional")
	}
}

// splitSyntax splits a syntax description at spaces. A part in brackets stays together.
func splitSyntax(syntax string) (args []string) {
	depth, from := 0, 0
	for i, r := range syntax + " " {
		switch {
		case r == '[':
			depth++
		case r == ']':
			depth--
		case r == ' ' && depth == 0:
			if i > from {
				args = append(args, syntax[from:i])
			}
			from = i + 1
		}
	}
	return args
}

func handleCommandGetKeys(c *Call) error {
	args := c.Args[2:]
	cmd := c.Env.Table.Find(args)
	if cmd == nil {
		return proto.Errorf("Invalid command specified")
	}
	if !cmd.AcceptsArgCount(len(args)) {
		return proto.Errorf("Invalid number of arguments specified for command")
	}
	at := cmd.Keys.Positions(args)
	if len(at) == 0 {
		return proto.Errorf("The command has no key arguments")
	}
	c.WriteArray(len(at))
	for _, i := range at {
		c.WriteBulk(args[i])
	}
	return nil
}

// HelpSubcommand returns the table entry of HELP, which lists the other subcommands of a command.
func HelpSubcommand() Spec {
	return Spec{Name: "help", Arity: 2, Run: handleHelp, Summary: "Lists the subcommands."}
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
