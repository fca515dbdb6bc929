package replay

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/redis"
	table "github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/transfer"
)

// exemptCommands gives the reasons why commands have no generator.
var exemptCommands = map[string]string{
	"they only affect the connection":      "AUTH CLIENT ECHO HELLO PING QUIT RESET SELECT",
	"they describe or configure the node":  "ACL COMMAND CONFIG FUNCTION INFO MODULE ROLE SLOWLOG TIME WAIT",
	"messages are not stored":              "PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE UNSUBSCRIBE",
	"it manages a cache, and uses no keys": "SCRIPT",
}

// exemptRoutes gives the reason why a route has no generator.
var exemptRoutes = map[string]string{
	"GET /watch/":   "the change feed is asynchronous, and chaos/watch_test.go checks it",
	"GET /traces/":  "a trace holds no data",
	"GET /export/":  "an export is not a snapshot",
	"POST /import/": "an import is not atomic",
	"POST /drop/":   "a delete by prefix is not atomic",
	"PATCH /kv/":    "Redis has no merge patch, and TestConcurrentPatchesAllSucceed checks that none is lost",
}

func TestEveryCommandHasAGenerator(t *testing.T) {
	covered := CoveredNames()
	exempt := strings.Fields(strings.Join(slices.Collect(maps.Values(exemptCommands)), " "))
	check := func(name string, spec table.Spec) {
		name = strings.ToUpper(name)
		isExempt := slices.Contains(exempt, strings.Fields(name)[0]) || spec.Name == "help"
		if isExempt && spec.Flags&(table.Reads|table.Writes) != 0 {
			t.Errorf("%s reads or writes data, so it cannot be exempt", name)
		}
		if !isExempt && !slices.Contains(covered, name) {
			t.Errorf("%s has no generator: add a template to templates.go", name)
		}
	}
	for _, f := range redis.Commands() {
		for _, spec := range f.Commands {
			if len(spec.Subcommands) == 0 {
				check(spec.Name, spec)
			}
			for _, sub := range spec.Subcommands {
				check(spec.Name+" "+sub.Name, sub)
			}
		}
	}
}

func TestEveryRouteHasAGenerator(t *testing.T) {
	covered := CoveredNames()
	for _, r := range slices.Concat(new(data.Service).Routes(), new(transfer.Service).Routes()) {
		for _, method := range r.Methods {
			// HEAD runs the handler of GET.
			name := strings.Replace(method.Name, http.MethodHead, http.MethodGet, 1) + " " + r.Path
			if !slices.Contains(covered, name) && exemptRoutes[name] == "" {
				t.Errorf("%s has no generator: add it to routes.go", name)
			}
		}
	}
}

func TestTemplatesUseKnownPlaceholders(t *testing.T) {
	g := newGenerator(Keys{Bucket: "b", Names: []string{"k"}}, 1)
	g.etag.tag, g.etag.value = "tag", "value"
	for _, f := range listFocuses(families[0]) {
		for range 20 {
			c := g.expand(f.template, "k")
			if slices.ContainsFunc(c.args, placeholder.MatchString) || slices.Contains(c.model, "") {
				t.Fatalf("%s expands to %q and %q", f.template.text, c.args, c.model)
			}
		}
	}
}

func TestShrunkConstantsExist(t *testing.T) {
	if _, err := ShrinkConstants("../.."); err != nil {
		t.Fatal(err)
	}
	if err := replaceConstant(map[string][]byte{}, ".", "missing", "1"); err == nil {
		t.Error("a missing constant was not reported")
	}
}
