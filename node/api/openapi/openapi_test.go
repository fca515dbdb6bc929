package openapi

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/valyala/fasthttp"
	"go.yaml.in/yaml/v3"
)

var update = flag.Bool("update", false, "regenerate openapi.json")

// TestOpenAPIReference fails if source.yaml or a Go type has changed since openapi.json was generated.
func TestOpenAPIReference(t *testing.T) {
	text, err := os.ReadFile("source.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var source object
	if err := yaml.Unmarshal(text, &source); err != nil {
		t.Fatal(err)
	}
	want := append(appendJSON(t, nil, generateDocument(t, source), 0), '\n')
	embedded, embeddedErr := loadDocument()
	stored, storedErr := os.ReadFile("openapi.json")
	if embeddedErr == nil && storedErr == nil && bytes.Equal(embedded, want) && bytes.Equal(stored, want) {
		return
	}
	if !*update {
		t.Fatal("openapi.json or openapi.json.gz is stale: run make docs")
	}
	packed := fasthttp.AppendGzipBytesLevel(nil, want, fasthttp.CompressBestCompression)
	for name, content := range map[string][]byte{"openapi.json": want, "openapi.json.gz": packed} {
		if err := os.WriteFile(name, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// object is a JSON object.
type object = map[string]any

// as returns v if it has type T, and otherwise the zero value.
func as[T any](v any) T {
	typed, _ := v.(T)
	return typed
}

// commonErrors are the error statuses that any request can get. Those that need a token can also get 401 and 429.
var commonErrors = []any{400, 403, 408, 417, 431, 500, 503, 505}

// A generator expands the abbreviations in source.yaml, which are explained at the top of that file.
type generator struct {
	t          *testing.T
	components object // as written in source.yaml
	schemas    object // the schemas that are expanded so far, by name
	packages   map[string]*goPackage
}

// generateDocument converts the contents of source.yaml to an OpenAPI document, in place.
func generateDocument(t *testing.T, source object) object {
	t.Helper()
	g := &generator{t: t, components: as[object](source["components"]), schemas: object{}, packages: map[string]*goPackage{}}
	for _, item := range as[object](source["paths"]) {
		g.expandPath(as[object](item))
	}
	for name := range as[object](g.components["schemas"]) {
		g.expandSchema(name)
	}
	components := object{"securitySchemes": g.components["securitySchemes"], "responses": g.expandErrors(), "schemas": g.schemas}
	for kind, expand := range map[string]func(object) object{"parameters": g.expandParameter, "headers": g.expandMessage} {
		expanded := object{}
		for name, c := range as[object](g.components[kind]) {
			expanded[name] = expand(as[object](c))
		}
		components[kind] = expanded
	}
	source["components"] = components
	return source
}

func referTo(kind, name string) object { return object{"$ref": "#/components/" + kind + "/" + name} }

func (g *generator) expandPath(item object) {
	if item["parameters"] != nil {
		item["parameters"] = g.expandParameters(item["parameters"])
	}
	for _, method := range []string{"get", "put", "patch", "post", "delete"} {
		op, found := item[method].(object)
		if !found {
			continue
		}
		hasHead := method == "get" && op["head"] == nil
		g.expandOperation(op, item["x-admin-port"] != nil)
		if hasHead {
			item["head"] = deriveHead(op)
		}
	}
}

func (g *generator) expandOperation(op object, adminPort bool) {
	if op["parameters"] != nil {
		op["parameters"] = g.expandParameters(op["parameters"])
	}
	if body, found := op["requestBody"].(object); found {
		op["requestBody"] = g.expandMessage(body)
	}
	description, security := as[string](op["description"]), []any{}
	statuses := slices.Concat(commonErrors, as[[]any](op["errors"]))
	switch role := as[string](op["role"]); role {
	case "none":
	case "any":
		security, statuses = []any{object{"token": []any{}}, object{}}, append(statuses, 401, 429)
	default:
		security, statuses = []any{object{"token": []any{role}}, object{}}, append(statuses, 401, 429)
	}
	if op["security"] == nil {
		op["security"] = security
	}
	if adminPort { // most tools do not show extensions such as x-admin-port
		op["description"] = strings.TrimSpace(description + " Only the admin port serves this route.")
	}
	responses := object{}
	for _, status := range statuses {
		responses[fmt.Sprint(status)] = referTo("responses", nameStatus(as[int](status)))
	}
	for status, r := range as[object](op["responses"]) {
		responses[status] = g.expandMessage(addTraceHeader(op, as[object](r)))
	}
	op["responses"], op["x-role"] = responses, op["role"]
	delete(op, "role")
	delete(op, "errors")
	delete(op, "head")
}

// addTraceHeader returns a response with the header X-Starling-Trace, if its operation has the parameter "trace".
func addTraceHeader(op, response object) object {
	isTrace := func(p any) bool { return as[object](p)["$ref"] == referTo("parameters", "trace")["$ref"] }
	if slices.ContainsFunc(as[[]any](op["parameters"]), isTrace) {
		response = maps.Clone(response)
		response["headers"] = slices.Concat(as[[]any](response["headers"]), []any{"X-Starling-Trace"})
	}
	return response
}

// deriveHead returns the HEAD operation that corresponds to a GET operation.
func deriveHead(get object) object {
	head := maps.Clone(get)
	head["operationId"] = as[string](get["operationId"]) + "Headers"
	head["summary"] = as[string](get["summary"]) + " (headers only)"
	responses := object{"default": object{"description": "The status and headers of the GET request."}}
	for status, r := range as[object](get["responses"]) {
		if r := maps.Clone(as[object](r)); status < "400" {
			delete(r, "content")
			responses[status] = r
		}
	}
	head["responses"] = responses
	return head
}

// nameStatus returns the name of the component for an error status, such as NotFound.
func nameStatus(status int) string { return strings.ReplaceAll(http.StatusText(status), " ", "") }

// expandErrors returns the error responses, and checks that they list exactly the error codes in the Go code.
func (g *generator) expandErrors() object {
	responses, listed := object{}, make([]string, 0, 64)
	for status, r := range as[object](g.components["responses"]) {
		r, codes := as[object](r), []string{}
		for _, code := range as[[]any](r["x-error-codes"]) {
			codes = append(codes, as[string](code))
		}
		r["headers"] = append(as[[]any](r["headers"]), "X-Starling-Write-Id", "X-Starling-Trace")
		r["json"], r["description"] = "Error", fmt.Sprintf("%s Error codes: `%s`.", r["description"], strings.Join(codes, "`, `"))
		number, _ := strconv.Atoi(status)
		responses[nameStatus(number)], listed = g.expandMessage(r), append(listed, codes...)
	}
	var declared []string
	for _, folder := range []string{"kv", "node/api/schema", "node/api/httpd", "node/api/data", "node/api/transfer", "node/api/admin"} {
		constants := g.loadPackage(folder).constants
		declared = slices.Concat(declared, constants["Code"], constants["kv.Code"])
	}
	slices.Sort(declared)
	if slices.Sort(listed); !slices.Equal(slices.Compact(listed), declared) {
		g.t.Errorf("the responses in source.yaml must list exactly these error codes: %v", declared)
	}
	as[object](g.schemas["ErrorCode"])["enum"] = declared
	return responses
}

func (g *generator) expandParameters(v any) (list []any) {
	switch v := v.(type) {
	case string:
		return []any{referTo("parameters", v)}
	case object:
		return []any{g.expandParameter(v)}
	}
	for _, p := range as[[]any](v) {
		list = append(list, g.expandParameters(p)...)
	}
	return list
}

func (g *generator) expandParameter(p object) object {
	switch p["in"] {
	case nil:
		p["in"] = "query"
	case "path":
		p["required"] = true
	}
	return g.expandMessage(p)
}

// expandMessage expands a request body, response, parameter, header or media type.
func (g *generator) expandMessage(source object) object {
	out := object{}
	for key, v := range source {
		switch key {
		case "json":
			out["content"] = object{"application/json": object{"schema": g.expandSchema(v)}}
		case "schema", "x-line-schema":
			out[key] = g.expandSchema(v)
		case "content":
			content := object{}
			for mediaType, m := range as[object](v) {
				content[mediaType] = g.expandMessage(as[object](m))
			}
			out[key] = content
		case "headers":
			headers := object{}
			for _, name := range as[[]any](v) {
				headers[as[string](name)] = referTo("headers", as[string](name))
			}
			out[key] = headers
		default:
			out[key] = v
		}
	}
	return out
}

// expandSchema expands a schema, or returns a reference if v is the name of one.
func (g *generator) expandSchema(v any) any {
	if name, isName := v.(string); isName {
		source := as[object](g.components["schemas"])[name]
		if source == nil {
			source = object{"go": schemaFolder + "." + name}
		}
		return g.defineSchema(name, as[object](source))
	}
	source, isObject := v.(object)
	if !isObject {
		return v
	}
	out := maps.Clone(source)
	for key, v := range source {
		switch key {
		case "items", "additionalProperties":
			out[key] = g.expandSchema(v)
		case "anyOf", "oneOf":
			var options []any
			for _, option := range as[[]any](v) {
				options = append(options, g.expandSchema(option))
			}
			out[key] = options
		case "properties":
			properties := object{}
			for name, p := range as[object](v) {
				properties[name] = g.expandSchema(p)
			}
			out[key] = properties
		}
	}
	if goType, found := out["go"].(string); found {
		delete(out, "go")
		return mergeObjects(g.deriveSchema(goType), out)
	}
	return out
}

// defineSchema adds a schema to the components unless it is there already, and returns a reference to it.
func (g *generator) defineSchema(name string, source object) object {
	if g.schemas[name] == nil {
		g.schemas[name] = object{} // ends the recursion if the schema refers to itself
		g.schemas[name] = g.expandSchema(source)
	}
	return referTo("schemas", name)
}

// mergeObjects recursively overwrites the fields of base with those of override, and returns base.
func mergeObjects(base, override object) object {
	for key, v := range override {
		if inner, isObject := base[key].(object); isObject {
			v = mergeObjects(inner, as[object](v))
		}
		base[key] = v
	}
	return base
}

// appendJSON encodes a document with one line for each operation and component, which keeps the file short.
func appendJSON(t *testing.T, dst []byte, v any, depth int) []byte {
	t.Helper()
	o, isObject := v.(object)
	if !isObject || depth == 3 {
		text, err := json.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		// In a YAML flow mapping, an unquoted comma ends the value and starts a key that has none.
		if bytes.Contains(text, []byte(`":null`)) {
			t.Errorf("a key has no value, so a text with a comma probably needs quotes: %s", text)
		}
		return append(dst, text...)
	}
	keys := slices.Sorted(maps.Keys(o))
	if depth == 0 {
		keys = []string{"openapi", "info", "servers", "tags", "paths", "components"}
	}
	indent, separator := strings.Repeat("  ", depth), "{"
	for _, key := range keys {
		dst = appendJSON(t, fmt.Appendf(dst, "%s\n%s  %q: ", separator, indent, key), o[key], depth+1)
		separator = ","
	}
	return fmt.Appendf(dst, "\n%s}", indent)
}
