package api

import (
	"encoding/json"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/httpd"
)

// openAPIDocument holds the parts of the OpenAPI description that must agree with the server's routes.
type openAPIDocument struct {
	Paths      map[string]map[string]json.RawMessage `json:"paths"`
	Components struct {
		Parameters map[string]openAPIParameter `json:"parameters"`
	} `json:"components"`
}

type openAPIOperation struct {
	Role       string             `json:"x-role"` //nolint:tagliatelle // OpenAPI extensions start with x-
	Parameters []openAPIParameter `json:"parameters"`
}

type openAPIParameter struct {
	Ref  string `json:"$ref"`
	Name string `json:"name"`
	In   string `json:"in"`
}

// TestOpenAPIListsEveryRoute checks that the description has exactly the server's routes and methods, each
// with the right ports, role and query parameters.
func TestOpenAPIListsEveryRoute(t *testing.T) {
	n := startServer(t, new(fakeKV))
	var doc openAPIDocument
	if err := json.Unmarshal([]byte(n.do("GET", "/openapi.json", "").body), &doc); err != nil {
		t.Fatal(err)
	}
	missing := map[string]*httpd.Route{}
	for _, r := range n.routes {
		for _, m := range r.Methods {
			missing[m.Name+" "+r.Path] = r
		}
	}
	routes := maps.Clone(missing)
	// An ordinary node lacks these routes. TestOpenAPI of internal/dev/e2e sends them to a standby.
	delete(doc.Paths, "/standby")
	delete(doc.Paths, "/standby/promote")
	for template, item := range doc.Paths {
		prefix, _, _ := strings.Cut(template, "{")
		for field, text := range item {
			if field == "parameters" || field == "x-admin-port" {
				continue
			}
			method := strings.ToUpper(field)
			r := routes[method+" "+prefix]
			if r == nil {
				t.Errorf("%s %s is described, but the server has no such route", method, template)
				continue
			}
			delete(missing, method+" "+prefix)
			if adminPort := r.Ports == httpd.AdminPort; adminPort != (item["x-admin-port"] != nil) {
				t.Errorf("%s: x-admin-port must be %v", template, adminPort)
			}
			var op openAPIOperation
			if err := json.Unmarshal(text, &op); err != nil {
				t.Fatal(err)
			}
			checkDescribedRole(t, method, template, op.Role)
			if method != "HEAD" { // a response without a body does not list the parameters
				checkDescribedParameters(t, n, method, template, doc.listQueryParameters(op))
			}
		}
	}
	for route := range missing {
		t.Errorf("describe %s in openapi/source.yaml, and send it in TestOpenAPI of internal/dev/e2e", route)
	}
}

func checkDescribedRole(t *testing.T, method, template, role string) {
	t.Helper()
	prefix, _, _ := strings.Cut(template, "{")
	want := requiredRoles[prefix][1]
	// For a forwarded request, the table has the role that the target node requires in TestAccess.
	if method == "GET" || method == "HEAD" || prefix == httpd.ForwardPath {
		want = requiredRoles[prefix][0]
	}
	changesLinks := strings.HasPrefix(template, "/link") && role == "admin"                        // that needs an admin of the whole cluster
	if (strings.Contains(template, "{bucket}") && !changesLinks) || template == "/tokens/derive" { // that route has the bucket in its body
		role += "/"
	}
	if role != want {
		t.Errorf("%s %s: the description has the role %q, but the server requires %q", method, template, role, want)
	}
}

func (d *openAPIDocument) listQueryParameters(op openAPIOperation) (names []string) {
	for _, p := range op.Parameters {
		if p.Ref != "" {
			p = d.Components.Parameters[path.Base(p.Ref)]
		}
		if p.In == "query" {
			names = append(names, p.Name)
		}
	}
	return names
}

var pathParameter = regexp.MustCompile(`\{\w+\}`)

// checkDescribedParameters sends an unknown query parameter, and compares the described parameters with those
// that the error message lists.
func checkDescribedParameters(t *testing.T, n *testServer, method, template string, described []string) {
	t.Helper()
	prefix, _, _ := strings.Cut(template, "{")
	// These routes ignore their query or pass it on.
	if slices.Contains([]string{"/", "/console/", "/debug/pprof/", "/metrics", "/node/"}, prefix) {
		return
	}
	// The server knows these parameters, but refuses any value that would have an effect.
	switch {
	case method == "DELETE" && template == "/kv/{bucket}/{key}":
		described = append(described, "ttl")
	case !slices.Contains(described, "sloppy") && slices.Contains([]string{"/counter/", "/set/", "/hash/", "/zset/", "/expire/"}, prefix):
		described = append(described, "sloppy")
	}
	target := pathParameter.ReplaceAllString(template, "b") + "?unknown=1"
	message := do(t, n.admin, method, target, "", chooseTokenHeader(prefix)).decodeError(t).Message
	_, list, _ := strings.Cut(message, "this route accepts ")
	accepted := strings.Split(list, ", ")
	if list == "no parameters" {
		accepted = nil
	}
	slices.Sort(accepted)
	if slices.Sort(described); !slices.Equal(described, accepted) {
		t.Errorf("%s %s: the description has the parameters %v, but the server says: %s", method, template, described, message)
	}
}
