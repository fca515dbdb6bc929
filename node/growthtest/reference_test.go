package growthtest

import (
	"flag"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/transfer"
)

var update = flag.Bool("update", false, "regenerate the tables in docs/reference/complexity.md")

// withoutData lists the commands and routes that use no keys, and so have nothing to measure.
var withoutData = append(strings.Fields(`ACL ASKING AUTH CLIENT CLUSTER COMMAND CONFIG DISCARD ECHO FUNCTION HELLO INFO MODULE MULTI PING
	PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE QUIT READONLY READWRITE RESET ROLE SCRIPT SELECT SENTINEL SLOWLOG SPUBLISH SSUBSCRIBE
	SUBSCRIBE SUNSUBSCRIBE TIME UNSUBSCRIBE UNWATCH WAIT`), "GET /traces")

// TestComplexityReference checks that every command and data route has a statement, and that the manual shows them.
func TestComplexityReference(t *testing.T) {
	var stated []string
	for _, st := range slices.Concat(redisStatements, httpStatements) {
		stated = append(stated, st.listNames()...)
	}
	for name, usesKeys := range listRequests() {
		if !slices.Contains(stated, name) && (usesKeys || !slices.Contains(withoutData, name)) {
			t.Errorf("%s states no complexity: add an example to statements_test.go, or to withoutData if it uses no keys", name)
		}
	}
	text := "## Redis commands\n\n" + formatTables("commands", redisStatements) +
		"## HTTP routes\n\n" + formatTables("routes", httpStatements) +
		"All other commands and data routes use no keys, and are O(1) in the stored data."
	docstest.Check(t, "../../docs/reference/complexity.md", text, *update)
}

// listRequests returns the names of all commands and data routes. The value is true for commands that are flagged as using keys.
func listRequests() map[string]bool {
	usesKeys := func(c command.Spec) bool { return c.Flags&(command.Reads|command.Writes) != 0 }
	all := map[string]bool{}
	for _, family := range slices.Concat(redis.Commands(), redis.ModeCommands()) {
		for _, c := range family.Commands {
			if !slices.ContainsFunc(c.Subcommands, usesKeys) {
				all[strings.ToUpper(c.Name)] = usesKeys(c)
			}
			for _, sub := range c.Subcommands {
				if usesKeys(sub) {
					all[strings.ToUpper(c.Name+" "+sub.Name)] = true
				}
			}
		}
	}
	for _, route := range slices.Concat(new(data.Service).Routes(), new(transfer.Service).Routes()) {
		for _, method := range route.Methods {
			if method.Name != http.MethodHead && route.Ports&httpd.DataPort != 0 { // HEAD shares the handler of GET
				all[method.Name+" "+strings.TrimSuffix(route.Path, "/")] = false
			}
		}
	}
	return all
}

// listNames returns the commands or routes that the statement's examples measure, such as "XINFO GROUPS" or "GET /set".
func (s statement) listNames() (names []string) {
	known := listRequests()
	for _, e := range s.examples {
		_, request := e.splitSteps()
		commands := strings.Split(request, " ; ")
		words := strings.Fields(commands[len(commands)-1])
		name := words[0]
		if isHTTP(request) {
			name += " /" + strings.Split(words[1], "/")[1]
		} else if _, isWhole := known[name]; !isWhole {
			name += " " + words[1]
		}
		if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

func formatTables(subject string, statements []statement) string {
	var out strings.Builder
	rows := make([][]string, 0, len(statements))
	for i, st := range statements {
		if st.heading != "" {
			out.WriteString("### " + st.heading + "\n\n")
		}
		if st.has(indexed) {
			st.note += " Uses the [index](#the-in-memory-index)."
		}
		if st.has(mergesRemoved) {
			st.note += " May [cost more](#when-a-request-costs-more) unless the bucket is linearizable."
		}
		rows = append(rows, []string{docstest.Code(st.listNames()...), st.cost.text, strings.TrimSpace(st.note)})
		if i+1 == len(statements) || statements[i+1].heading != "" {
			out.WriteString(docstest.Table([]string{subject, "complexity", "notes"}, rows))
			rows = nil
		}
	}
	return out.String()
}
