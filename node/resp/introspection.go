package resp

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

func describeAll(c *Call) error {
	names := c.Env.Table.names()
	c.array(len(names))
	for _, n := range names {
		c.describe(c.Env.Table.byName[n], n)
	}
	return nil
}

func describeSome(c *Call) error {
	if len(c.args) == 2 {
		return describeAll(c)
	}
	c.array(len(c.args) - 2)
	for _, name := range c.args[2:] {
		begun := len(c.b)
		if cmd := c.Env.Table.byName[lower(name)]; cmd != nil {
			c.describe(cmd, cmd.name)
		} else {
			c.nullArray()
		}
		if err := c.Reserve(len(c.b) - begun); err != nil { // one may be named often
			return err
		}
	}
	return nil
}

// describe answers what COMMAND INFO does of a command. Names of subcommands are joined
// to that of their parent.
func (c *Call) describe(cmd *command, name string) {
	c.array(10)
	c.text(name)
	c.int(int64(cmd.arity))
	var is []string
	for _, f := range flagNames {
		if cmd.flags&f.flag != 0 {
			is = append(is, f.name)
		}
	}
	if cmd.wait != nil {
		is = append(is, "blocking")
	}
	if cmd.keys.counted > 0 {
		is = append(is, "movablekeys")
	}
	c.statuses(is)
	c.int(int64(cmd.keys.first))
	c.int(int64(cmd.keys.last))
	c.int(int64(cmd.keys.step))
	c.statuses(c.Env.Table.categories(cmd, name))
	c.array(0)
	c.array(0)
	c.array(len(cmd.subs))
	for i := range cmd.subs {
		c.describe(&cmd.subs[i], name+"|"+cmd.subs[i].name)
	}
}

func (c *Call) statuses(list []string) {
	c.set(len(list))
	for _, s := range list {
		c.status(s)
	}
}

// categoryOf are the groups of [families] that access lists name otherwise.
var categoryOf = map[string]string{"generic": "keyspace", "sorted-set": "sortedset", "transactions": "transaction", "server": "connection"}

// categories are the groups by which access lists name a command.
func (t *table) categories(cmd *command, name string) []string {
	parent, _, _ := strings.Cut(name, "|")
	group := t.group[parent]
	list := []string{"@" + cmp.Or(categoryOf[group], group), "@slow"}
	if cmd.flags&fast != 0 {
		list[1] = "@fast"
	}
	if cmd.flags&admin != 0 {
		list = append(list, "@admin", "@dangerous")
	}
	if cmd.flags&scans != 0 && (cmd.flags&writes != 0 || cmd.name == "keys") { // it may take long, or leave nothing
		list = append(list, "@dangerous")
	}
	if cmd.flags&reads != 0 {
		list = append(list, "@read")
	}
	if cmd.flags&writes != 0 {
		list = append(list, "@write")
	}
	if cmd.wait != nil {
		list = append(list, "@blocking")
	}
	return list
}

// emptyCategories are those of a Redis that have no command here.
var emptyCategories = []string{"list", "bitmap", "hyperloglog", "geo", "stream"}

// listCategory answers ACL CAT.
func listCategory(c *Call) error {
	if len(c.args) > 3 {
		return wrongArity("acl|cat")
	}
	members := map[string][]string{}
	add := func(cmd *command, name string) {
		for _, of := range c.Env.Table.categories(cmd, name) {
			members[of[1:]] = append(members[of[1:]], name)
		}
	}
	for _, name := range c.Env.Table.names() {
		cmd := c.Env.Table.byName[name]
		if len(cmd.subs) == 0 {
			add(cmd, name)
		}
		for i := range cmd.subs {
			add(&cmd.subs[i], name+"|"+cmd.subs[i].name)
		}
	}
	if len(c.args) == 2 {
		c.texts(slices.Sorted(maps.Keys(members)))
		return nil
	}
	of := members[lower(c.args[2])]
	if of == nil && !slices.Contains(emptyCategories, lower(c.args[2])) {
		return failf("Unknown category '%.128s'", c.args[2])
	}
	c.texts(of)
	return nil
}

func countCommands(c *Call) error {
	c.int(int64(len(c.Env.Table.byName)))
	return nil
}

func nameCommands(c *Call) error {
	wanted := func(string) bool { return true }
	switch {
	case len(c.args) == 2:
	case len(c.args) != 5 || !c.is(2, "FILTERBY"):
		return errSyntax
	case c.is(3, "PATTERN"):
		wanted = func(name string) bool { return match(c.args[4], []byte(name)) }
	case c.is(3, "ACLCAT"):
		of := "@" + lower(c.args[4])
		wanted = func(name string) bool {
			return slices.Contains(c.Env.Table.categories(c.Env.Table.byName[name], name), of)
		}
	case c.is(3, "MODULE"):
		wanted = func(string) bool { return false }
	default:
		return errSyntax
	}
	c.texts(slices.DeleteFunc(c.Env.Table.names(), func(name string) bool { return !wanted(name) }))
	return nil
}

func document(c *Call) error {
	names := c.Env.Table.names()
	if len(c.args) > 2 {
		names = nil
		for i := 2; i < len(c.args); i++ {
			if c.Env.Table.byName[lower(c.args[i])] != nil {
				names = append(names, lower(c.args[i]))
			}
		}
	}
	c.pairs(len(names))
	for _, n := range names {
		begun := len(c.b)
		c.text(n)
		c.document(c.Env.Table.byName[n], n)
		if err := c.Reserve(len(c.b) - begun); err != nil {
			return err
		}
	}
	return nil
}

// document answers what COMMAND DOCS does of a command: redis-cli shows it while somebody
// types.
func (c *Call) document(cmd *command, name string) {
	parent, _, _ := strings.Cut(name, "|")
	words := arguments(cmd.syntax)
	parts := 2
	if len(words) > 0 {
		parts++
	}
	if len(cmd.subs) > 0 {
		parts++
	}
	c.pairs(parts)
	c.text("summary")
	c.text(strings.TrimSuffix(cmd.summary, "."))
	c.text("group")
	c.text(c.Env.Table.group[parent])
	if len(words) > 0 {
		c.text("arguments")
		c.array(len(words))
		for _, w := range words {
			c.argument(w)
		}
	}
	if len(cmd.subs) > 0 {
		c.text("subcommands")
		c.pairs(len(cmd.subs))
		for i := range cmd.subs {
			full := name + "|" + cmd.subs[i].name
			c.text(full)
			c.document(&cmd.subs[i], full)
		}
	}
}

func (c *Call) argument(word string) {
	inner, optional := strings.CutPrefix(word, "[")
	if optional {
		inner = strings.TrimSuffix(inner, "]")
		c.pairs(4)
	} else {
		c.pairs(3)
	}
	c.text("name")
	c.text(inner)
	c.text("type")
	c.text("string")
	c.text("display_text")
	c.text(inner)
	if optional {
		c.text("flags")
		c.array(1)
		c.status("optional")
	}
}

// arguments parts a syntax into its words; what is in brackets is one.
func arguments(syntax string) (words []string) {
	depth, from := 0, 0
	for i, r := range syntax + " " {
		switch {
		case r == '[':
			depth++
		case r == ']':
			depth--
		case r == ' ' && depth == 0:
			if i > from {
				words = append(words, syntax[from:i])
			}
			from = i + 1
		}
	}
	return words
}

func keysOf(c *Call) error {
	args := c.args[2:]
	cmd := c.Env.Table.find(args)
	if cmd == nil {
		return failf("Invalid command specified")
	}
	if !cmd.takes(len(args)) {
		return failf("Invalid number of arguments specified for command")
	}
	at := cmd.keys.in(args)
	if len(at) == 0 {
		return failf("The command has no key arguments")
	}
	c.array(len(at))
	for _, i := range at {
		c.bulk(args[i])
	}
	return nil
}
