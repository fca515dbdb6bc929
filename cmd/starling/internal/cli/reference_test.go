package cli

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/internal/docstest"
)

// parseModel returns the tree of all commands. The pages are built from it and not from the output of --help, which
// depends on the width of the terminal.
func parseModel(t *testing.T) *kong.Node {
	t.Helper()
	t.Setenv("STARLING_LISTEN_DEFAULT", "")
	return newParser(t.Context(), new(base.Env), new(commandLine)).Model.Node
}

func TestCommandReference(t *testing.T) {
	root := parseModel(t)
	page := commandPage{t: t, shared: map[string]string{}}
	groups := groupBy(visibleCommands(root), func(c *kong.Node) kong.Group { return *c.Group })
	index := make([][]string, 0, len(groups))
	for _, group := range groups {
		var links []string
		fmt.Fprintf(&page.body, "## %s\n\n", group.heading())
		for _, command := range group.members {
			links = append(links, linkTo(command.Name, command.FullPath()))
			page.addCommand(command)
		}
		index = append(index, []string{linkTo(group.heading(), group.heading()), strings.Join(links, ", ")})
	}
	text := docstest.Table([]string{"Purpose", "Commands"}, index) + "## Exit codes\n\n" + exitCodeTable() +
		"## Shared flags\n\nEach command's entry says which of these flags it accepts.\n\n" + page.sharedBody.String() + page.body.String()
	docstest.Check(t, "../../../../docs/cli.md", text, *update)
}

func TestConfigurationReference(t *testing.T) {
	commands := parseModel(t).Children
	serve := commands[slices.IndexFunc(commands, func(c *kong.Node) bool { return c.Name == servecmd.CommandName })]
	var page strings.Builder
	for _, group := range groupBy(visibleFlags(serve), groupOf) {
		var rows [][]string
		for _, f := range group.members {
			key := docstest.Code(f.Name)
			if f.Name == "config" { // a file cannot name another file
				key = "none"
			}
			meaning, value := splitDefault(t, f.Value)
			if f.IsBool() {
				value = cmp.Or(value, docstest.Code("false"))
			}
			rows = append(rows, []string{key, docstest.Code("--"+f.Name) + "<br>" + docstest.Code(f.Envs...), value, meaning})
		}
		if group.Key == "" {
			t.Errorf("serve --%s belongs to no group", group.members[0].Name)
		}
		fmt.Fprintf(&page, "## %s\n\n%s%s", group.heading(), formatHelp(group.Description),
			docstest.Table([]string{"File key", "Flag and variable", "Default", "Meaning"}, rows))
	}
	docstest.Check(t, "../../../../docs/configuration.md", page.String(), *update)
}

// Each command's help lists its own flags before the shared ones, and shows defaults that a placeholder would hide.
func TestHelpGroupsFlags(t *testing.T) {
	for command, parts := range map[string][]string{
		"put":       {"--ttl", "Request flags:", "--w", "Output flags:", "Connection flags:", "--endpoint"},
		"serve":     {"Network:", "--listen", "Redis port:", "--redis-n", "Logging:", "--log-level"},
		"dev":       {"--port-base=PORT", "Default: 8700.", "Commands:", "dev kill"},
		"chaos":     {"Fault flags:", "--hold", "Load flags:", "--redis-rate", "Testing a running cluster:", "--script"},
		"bench run": {"Load flags:", "--workload", "Cluster flags:", "--port-base", "Connection flags:"},
	} {
		help := starling(t, "", strings.Fields(command+" --help")...).out
		_, rest, _ := strings.Cut(strings.Join(strings.Fields(help), " "), "Flags:")
		for _, part := range parts {
			var found bool
			if _, rest, found = strings.Cut(rest, part); !found {
				t.Fatalf("the help of %s lacks %q, or has it too early:\n%s", command, part, help)
			}
		}
	}
}

// commandPage collects the sections of the command reference.
type commandPage struct {
	t          *testing.T
	body       strings.Builder
	sharedBody strings.Builder
	shared     map[string]string // the table of each shared group of flags, by the group's key
}

// addCommand appends the section for a command, followed by those for its subcommands.
func (p *commandPage) addCommand(command *kong.Node) {
	level := "###"
	if command.Parent.Parent != nil {
		level = "####"
	}
	fmt.Fprintf(&p.body, "%s %s\n\n%s\n\n```text\nstarling %s\n```\n\n%s",
		level, command.FullPath(), docstest.Prose(command.Help), command.Summary(), formatHelp(command.Detail))
	if command.Name == servecmd.CommandName {
		p.body.WriteString("The [configuration reference](configuration.md) lists the flags.\n\n")
		return
	}
	var arguments [][]string
	for _, arg := range command.Positional {
		meaning, value := splitDefault(p.t, arg)
		if value != "" {
			meaning += " Default: " + value + "."
		}
		arguments = append(arguments, []string{docstest.Code(arg.Summary()), meaning})
	}
	if arguments != nil {
		p.body.WriteString(docstest.Table([]string{"Argument", "Meaning"}, arguments))
	}
	p.addFlags(command)
	for _, sub := range visibleCommands(command) {
		p.addCommand(sub)
	}
}

// addFlags appends a table of a command's own flags, and links to the shared flags that it also accepts.
func (p *commandPage) addFlags(command *kong.Node) {
	var own []*kong.Flag
	var links []string
	if len(command.Parent.Flags) > 0 && command.Parent.Parent != nil {
		links = append(links, linkTo("flags of `"+command.Parent.FullPath()+"`", command.Parent.FullPath()))
	}
	for _, group := range groupBy(visibleFlags(command), groupOf) {
		if !slices.Contains(sharedGroups, group.Key) {
			own = append(own, group.members...)
			continue
		}
		table := p.flagTable(group.members)
		if p.shared[group.Key] == "" {
			p.shared[group.Key] = table
			fmt.Fprintf(&p.sharedBody, "### %s\n\n%s%s", group.heading(), formatHelp(group.Description), table)
		}
		if p.shared[group.Key] != table {
			p.t.Errorf("the %s flags of %s differ from those of other commands", group.Key, command.FullPath())
		}
		links = append(links, linkTo(strings.ToLower(group.heading()), group.heading()))
	}
	if own != nil {
		p.body.WriteString(p.flagTable(own))
	}
	if links != nil {
		fmt.Fprintf(&p.body, "Shared flags: %s.\n\n", strings.Join(links, ", "))
	}
}

func (p *commandPage) flagTable(flags []*kong.Flag) string {
	rows := make([][]string, len(flags))
	for i, f := range flags {
		syntax := f.String()
		if f.PlaceHolder == "" && !f.IsBool() && !f.IsMap() { // kong would show the default, or the name of a Go type
			name, _, _ := strings.Cut(syntax, "=")
			syntax = name + "=" + describeType(f)
		}
		if f.Tag.Negatable != "" {
			syntax = strings.Replace(syntax, "--", "--[no-]", 1)
		}
		meaning, value := splitDefault(p.t, f.Value)
		if f.Required {
			value = "required"
		}
		if len(f.Envs) > 0 {
			meaning += " Or set " + docstest.Code(f.Envs...) + "."
		}
		rows[i] = []string{docstest.Code(syntax), value, meaning}
	}
	return docstest.Table([]string{"Flag", "Default", "Meaning"}, rows)
}

// describeType returns a placeholder for the value of a flag.
func describeType(f *kong.Flag) string {
	switch {
	case f.Enum != "" && !f.IsSlice():
		return strings.ReplaceAll(strings.Trim(f.Enum, ","), ",", "|")
	case f.Target.Type() == reflect.TypeFor[time.Duration]():
		return "DURATION"
	case f.Target.CanInt(), f.Target.CanUint(), f.Target.CanFloat():
		return "NUMBER"
	case f.IsSlice():
		return "VALUE,..."
	}
	return "VALUE"
}

// splitDefault returns the meaning and the default of a flag or an argument, as Markdown. A default that is not a constant
// is described at the end of the help text.
func splitDefault(t *testing.T, v *kong.Value) (meaning, value string) {
	t.Helper()
	meaning, value, described := strings.Cut(v.Help, " Default: ")
	if meaning == "" || described && v.Default != "" {
		t.Errorf("%s has no help, or its help repeats its default", v.ShortSummary())
	}
	return docstest.Prose(meaning), cmp.Or(docstest.Code(v.Default), docstest.Prose(strings.TrimSuffix(value, ".")))
}

// formatHelp converts a long help text to Markdown. Indented lines become code blocks.
func formatHelp(text string) string {
	var out strings.Builder
	for paragraph := range strings.SplitSeq(strings.TrimSpace(text), "\n\n") {
		lines := strings.Split(paragraph, "\n")
		for len(lines) > 0 && paragraph != "" {
			indented := strings.HasPrefix(lines[0], " ")
			end := slices.IndexFunc(lines, func(line string) bool { return strings.HasPrefix(line, " ") != indented })
			if end < 0 {
				end = len(lines)
			}
			block := strings.Join(lines[:end], "\n")
			if indented {
				out.WriteString("```text" + strings.ReplaceAll("\n"+block, "\n  ", "\n") + "\n```\n\n")
			} else {
				out.WriteString(docstest.Prose(block) + "\n\n")
			}
			lines = lines[end:]
		}
	}
	return out.String()
}

func exitCodeTable() string {
	var rows [][]string
	for line := range strings.SplitSeq(base.ExitCodesHelp, "\n") {
		code, meaning, _ := strings.Cut(strings.TrimSpace(line), "  ")
		rows = append(rows, []string{code, docstest.Prose(meaning)})
	}
	return docstest.Table([]string{"Code", "Meaning"}, rows)
}

// linkTo returns a link to a heading on the same page.
func linkTo(text, heading string) string {
	return fmt.Sprintf("[%s](#%s)", text, strings.ReplaceAll(strings.ToLower(heading), " ", "-"))
}

func visibleCommands(parent *kong.Node) []*kong.Node {
	return slices.DeleteFunc(slices.Clone(parent.Children), func(c *kong.Node) bool { return c.Hidden })
}

func visibleFlags(command *kong.Node) []*kong.Flag {
	return slices.DeleteFunc(slices.Clone(command.Flags), func(f *kong.Flag) bool { return f.Hidden })
}

// helpGroup holds the commands or flags that --help lists under one heading.
type helpGroup[T any] struct {
	kong.Group

	members []T
}

func (g helpGroup[T]) heading() string { return strings.TrimSuffix(g.Title, ":") }

// groupBy sorts commands or flags into their groups, in the order in which the groups first appear.
func groupBy[T any](all []T, groupOf func(T) kong.Group) []helpGroup[T] {
	var groups []helpGroup[T]
	for _, member := range all {
		i := slices.IndexFunc(groups, func(g helpGroup[T]) bool { return g.Key == groupOf(member).Key })
		if i < 0 {
			i, groups = len(groups), append(groups, helpGroup[T]{Group: groupOf(member)})
		}
		groups[i].members = append(groups[i].members, member)
	}
	return groups
}
