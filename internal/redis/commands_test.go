package redis

import (
	"flag"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/internal/redis/command"
)

var update = flag.Bool("update", false, "regenerate the command table in docs/reference/redis.md")

// TestCommandReference checks that the command table in docs/reference/redis.md matches the code.
func TestCommandReference(t *testing.T) {
	docstest.Check(t, "../../docs/reference/redis.md", commandsTable(), *update)
}

func listAllFamilies() []command.Family {
	return append(commandFamilies(), ModeCommands()...)
}

func commandsTable() string {
	var out strings.Builder
	out.WriteString("| | commands | differences from a single Redis |\n|---|---|---|\n")
	for _, f := range listAllFamilies() {
		var names, differs []string
		of := map[string][]string{} // command names, by the note on how they differ from Redis
		for _, c := range f.Commands {
			name := strings.ToUpper(c.Name)
			names = append(names, name)
			if c.Differs != "" && of[c.Differs] == nil {
				differs = append(differs, c.Differs)
			}
			of[c.Differs] = append(of[c.Differs], name)
		}
		for i, d := range differs {
			differs[i] = strings.Join(of[d], ", ") + ": " + d
		}
		fmt.Fprintf(&out, "| %s | %s | %s |\n", f.Title, strings.Join(names, " "), strings.Join(differs, "<br>"))
	}
	out.WriteString("\nThese Redis commands are not supported. Their error replies give the same advice:\n\n" +
		"| commands | advice |\n|---|---|\n")
	for _, r := range command.Unsupported {
		fmt.Fprintf(&out, "| %s | %s |\n", strings.ReplaceAll(strings.ToUpper(r.Names), "|", `\|`), r.Advice)
	}
	return out.String()
}

var hasKeys = regexp.MustCompile("key|destination|dst")

// Every command has a summary, a handler and an arity, and has a key spec exactly if its syntax names a key.
func TestCommandSpecsAreComplete(t *testing.T) {
	for _, f := range listAllFamilies() {
		for _, c := range f.Commands {
			for _, sub := range append(c.Subcommands, c) {
				if sub.Summary == "" || sub.Run == nil && len(sub.Subcommands) == 0 || sub.Name != strings.ToLower(sub.Name) || sub.Arity == 0 {
					t.Errorf("%s %s lacks a summary, handler or arity, or its name is not in lower case", c.Name, sub.Name)
				}
				if hasKeys.MatchString(sub.Syntax) != (sub.Keys != command.KeySpec{}) {
					t.Errorf("%s: key spec %v does not agree with the syntax %q", sub.Name, sub.Keys, sub.Syntax)
				}
			}
		}
	}
}
