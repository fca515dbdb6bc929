package cli

import (
	"cmp"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/internal/setting"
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
	page := commandPage{t: t, described: map[option]*kong.Node{}}
	// The benchmarks come last, because few readers need them.
	commands := visibleCommands(root)
	isLab := func(c *kong.Node) bool { return c.Group.Key == "lab" }
	lab := slices.DeleteFunc(slices.Clone(commands), func(c *kong.Node) bool { return !isLab(c) })
	groups := groupBy(append(slices.DeleteFunc(commands, isLab), lab...), func(c *kong.Node) kong.Group { return *c.Group })
	index := make([][]string, 0, len(groups))
	for _, group := range groups {
		var links []string
		fmt.Fprintf(&page.body, "## %s\n\n", group.heading())
		for _, command := range group.members {
			links = append(links, linkTo(command.Name, command.FullPath()))
			if slices.Contains(summarizedCommands, command.Name) {
				page.addSummary(command)
				continue
			}
			page.arguments = map[string]option{}
			page.addCommand(command)
		}
		index = append(index, []string{linkTo(group.heading(), group.heading()), strings.Join(links, ", ")})
	}
	text := docstest.Table([]string{"Purpose", "Commands"}, index) + "## Exit codes\n\n" + exitCodeTable() +
		"## Shared flags\n\n" + formatSharedFlags(t, root) + page.body.String()
	docstest.Check(t, "../../../../docs/reference/cli.md", text, *update)
}

func TestConfigurationReference(t *testing.T) {
	commands := parseModel(t).Children
	serve := commands[slices.IndexFunc(commands, func(c *kong.Node) bool { return c.Name == servecmd.CommandName })]
	var page strings.Builder
	for _, group := range groupBy(visibleFlags(serve), groupOf) {
		var rows [][]string
		for _, f := range group.members {
			meaning, value := splitDefault(t, f.Value)
			if f.IsBool() {
				value = cmp.Or(value, docstest.Code("false"))
			}
			scope := string(setting.Find(f.Name).Scope)
			rows = append(rows, []string{docstest.Code("--"+f.Name) + "<br>" + docstest.Code(f.Envs...), value, scope, meaning})
		}
		if group.Key == "" {
			t.Errorf("serve --%s belongs to no group", group.members[0].Name)
		}
		fmt.Fprintf(&page, "## %s\n\n%s%s", group.heading(), formatHelp(group.Description),
			docstest.Table([]string{"Flag and variable", "Default", "Scope", "Meaning"}, rows))
	}
	docstest.Check(t, "../../../../docs/reference/configuration.md", page.String(), *update)
}

// Each command's help lists its own flags before the shared ones, and shows defaults that a placeholder would hide.
func TestHelpGroupsFlags(t *testing.T) {
	for command, parts := range map[string][]string{
		"put":       {"--ttl", "Request flags:", "--w", "Output flags:", "Connection flags:", "--endpoint"},
		"serve":     {"Network:", "--listen", "Redis port:", "--redis-mode", "Logging:", "--log-level"},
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

// An option is the description of a flag or an argument, in Markdown.
type option struct{ syntax, meaning string }

func newOption(syntax, meaning, value string) option {
	if value != "" {
		meaning += " Default: " + value + "."
	}
	return option{docstest.Code(syntax), meaning}
}

// keyHelp describes the argument <key> of most commands. The introduction of the page states it once.
const keyHelp = "The key, as BUCKET/KEY."

// summarizedCommands are the tools for development and testing. The page leaves their details and flags to --help.
var summarizedCommands = []string{"dev", "bench", "chaos"}

// commandPage collects the sections of the command reference. It describes a flag at the first command that accepts it.
// A later command links there if its flag has the same syntax, default and meaning.
type commandPage struct {
	t         *testing.T
	body      strings.Builder
	described map[option]*kong.Node // the command whose section describes each flag
	arguments map[string]option     // the latest description of each argument, within the current top-level command
}

// addSummary appends a section that has one line for a command, and the names of its subcommands.
func (p *commandPage) addSummary(command *kong.Node) {
	fmt.Fprintf(&p.body, "### %s\n\n%s For the details and flags, run %s.\n\n", command.FullPath(), docstest.Prose(command.Help),
		docstest.Code(command.FullPath()+" --help"))
	subcommands := visibleCommands(command)
	names := make([]string, len(subcommands))
	for i, sub := range subcommands {
		names[i] = sub.Name
	}
	if len(names) > 0 {
		fmt.Fprintf(&p.body, "Subcommands: %s.\n\n", docstest.Code(names...))
	}
}

// addCommand appends the section for a command, followed by its subcommands.
func (p *commandPage) addCommand(command *kong.Node) {
	level, subcommands := "###", visibleCommands(command)
	if command.Parent.Parent != nil {
		level = "####"
	}
	fmt.Fprintf(&p.body, "%s %s\n\n", level, command.FullPath())
	if usage := formatUsage(command); len(subcommands) == 0 && usage != command.Path() {
		fmt.Fprintf(&p.body, "    starling %s\n\n", usage)
	}
	fmt.Fprintf(&p.body, "%s\n\n%s", docstest.Prose(command.Help), formatHelp(helpExamples.ReplaceAllString(command.Detail, "")))
	if command.Name == servecmd.CommandName {
		p.body.WriteString("The [configuration reference](configuration.md) lists the flags.\n\n")
		return
	}
	flags, links := p.splitFlags(command)
	for _, f := range flags {
		p.described[f] = command
	}
	p.body.WriteString(formatOptions(append(p.takeArguments(command), flags...)))
	if links != "" {
		fmt.Fprintf(&p.body, "Shared flags: %s.\n\n", links)
	}
	p.addSubcommands(subcommands)
}

// helpExamples matches the examples in a long help text. The page leaves them to --help and to the guides.
var helpExamples = regexp.MustCompile(`(?m)^Examples?:\n(?: .*\n?)+`)

// addSubcommands appends a table of the subcommands that need only one line, and a section for each of the others.
func (p *commandPage) addSubcommands(commands []*kong.Node) {
	var rows [][]string
	var long []*kong.Node
	for _, command := range commands {
		flags, links := p.splitFlags(command)
		if command.Detail != "" || len(flags) > 0 || len(command.Children) > 0 {
			long = append(long, command)
			continue
		}
		lines := []string{docstest.Prose(command.Help)}
		for _, arg := range p.takeArguments(command) {
			lines = append(lines, arg.syntax+": "+arg.meaning)
		}
		rows = append(rows, []string{docstest.Code(formatUsage(command)), strings.Join(lines, "<br>"), links})
	}
	p.body.WriteString(docstest.Table([]string{"Command", "Meaning", "Shared flags"}, rows))
	for _, command := range long {
		p.addCommand(command)
	}
}

// takeArguments returns the arguments of a command, except those whose help only repeats their name, the introduction
// or the preceding subcommand.
func (p *commandPage) takeArguments(command *kong.Node) []option {
	var arguments []option
	for _, arg := range command.Positional {
		meaning, value := splitDefault(p.t, arg)
		o := newOption("<"+arg.Name+">", meaning, value)
		known := []string{"The " + arg.Name + ".", "The " + arg.Name + "s.", keyHelp, p.arguments[arg.Name].meaning}
		if !slices.Contains(known, o.meaning) {
			arguments = append(arguments, o)
		}
		p.arguments[arg.Name] = o
	}
	return arguments
}

// splitFlags returns the flags of a command that the page has not described yet, and links to the others. It leaves out
// the groups that formatSharedFlags describes.
func (p *commandPage) splitFlags(command *kong.Node) (flags []option, links string) {
	var linked []string
	for _, f := range visibleFlags(command) {
		o := describeFlag(p.t, f)
		switch first := p.described[o]; {
		case slices.Contains(sharedGroups, groupOf(f).Key):
		case first != nil:
			linked = append(linked, linkTo(docstest.Code("--"+f.Name), first.FullPath()))
		default:
			flags = append(flags, o)
		}
	}
	return flags, strings.Join(linked, ", ")
}

// formatSharedFlags describes the groups of flags that nearly all commands accept, and names the exceptions.
func formatSharedFlags(t *testing.T, root *kong.Node) string {
	t.Helper()
	var out strings.Builder
	tables := map[string]string{}
	for _, command := range root.Leaves(true) {
		for _, group := range groupBy(visibleFlags(command), groupOf) {
			if !slices.Contains(sharedGroups, group.Key) {
				continue
			}
			flags := make([]option, len(group.members))
			for i, f := range group.members {
				flags[i] = describeFlag(t, f)
			}
			table := formatOptions(flags)
			if tables[group.Key] == "" {
				tables[group.Key] = table
				fmt.Fprintf(&out, "### %s\n\n%s%sAll commands accept these flags, except %s. For %s, see their help.\n\n",
					group.heading(), formatHelp(group.Description), table, docstest.Code(listCommandsWithout(root, group.Key)...),
					docstest.Code(summarizedCommands...))
			}
			if tables[group.Key] != table {
				t.Errorf("the %s flags of %s differ from those of other commands", group.Key, command.FullPath())
			}
		}
	}
	return out.String()
}

// listCommandsWithout names the commands below parent that lack a group of flags. A command stands for its subcommands
// if all of them lack it. The summarized commands are left out.
func listCommandsWithout(parent *kong.Node, key string) []string {
	accepts := func(c *kong.Node) bool {
		return slices.ContainsFunc(visibleFlags(c), func(f *kong.Flag) bool { return groupOf(f).Key == key })
	}
	var names []string
	for _, command := range visibleCommands(parent) {
		switch {
		case accepts(command), slices.Contains(summarizedCommands, command.Name):
		case slices.ContainsFunc(command.Leaves(true), accepts):
			names = append(names, listCommandsWithout(command, key)...)
		default:
			names = append(names, command.Path())
		}
	}
	return names
}

func formatUsage(command *kong.Node) string { return strings.TrimSuffix(command.Summary(), " [flags]") }

func formatOptions(options []option) string {
	rows := make([][]string, len(options))
	for i, o := range options {
		rows[i] = []string{o.syntax, o.meaning}
	}
	return docstest.Table([]string{"Parameter", "Meaning"}, rows)
}

func describeFlag(t *testing.T, f *kong.Flag) option {
	t.Helper()
	syntax := f.String()
	if f.PlaceHolder == "" && !f.IsBool() && !f.IsMap() { // kong would show the default, or the name of a Go type
		name, _, _ := strings.Cut(syntax, "=")
		syntax = name + "=" + describeType(f)
	}
	if f.Tag.Negatable != "" {
		syntax = strings.Replace(syntax, "--", "--[no-]", 1)
	}
	meaning, value := splitDefault(t, f.Value)
	if f.Required {
		meaning += " Required."
	}
	if len(f.Envs) > 0 {
		meaning += " Or set " + docstest.Code(f.Envs...) + "."
	}
	return newOption(syntax, meaning, value)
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
	for paragraph := range strings.SplitSeq(strings.Trim(text, "\n"), "\n\n") {
		lines := strings.Split(strings.Trim(paragraph, "\n"), "\n")
		for len(lines) > 0 && paragraph != "" {
			indented := strings.HasPrefix(lines[0], " ")
			end := slices.IndexFunc(lines, func(line string) bool { return strings.HasPrefix(line, " ") != indented })
			if end < 0 {
				end = len(lines)
			}
			block := strings.Join(lines[:end], "\n")
			if indented {
				out.WriteString("  " + strings.ReplaceAll(block, "\n", "\n  ") + "\n\n") // the help indents by two spaces, and Markdown by four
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
