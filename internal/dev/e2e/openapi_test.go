//go:build e2e

package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"mime"
	"net/http"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/kv"
)

// TestOpenAPI makes every operation of the OpenAPI description succeed and fail on a running cluster, and
// checks the status, headers and body of each response against the description.
func TestOpenAPI(t *testing.T) {
	c := newAPIChecker(t, startDevCluster(t, 5).plan)
	c.checkExamples()
	c.sendValueRequests()
	c.sendTypeRequests()
	c.sendBucketRequests()
	c.sendAdminRequests()
	c.sendLinkSetupRequests()
	c.sendStandbyRequests()
	c.sendAccessRequests()
	c.sendWithNodeDown()

	// Only a rolled-back disk creates quarantined records, so these responses come from the tests of the handlers.
	for _, golden := range []struct{ file, operation string }{
		{"quarantine.json", "GET /quarantine"},
		{"restored.json", "POST /quarantine/restore/{bucket}/{key}"},
		{"restored.json", "POST /quarantine/discard/{bucket}/{key}"},
	} {
		body, err := os.ReadFile(root + "/node/api/testdata/" + golden.file)
		if err != nil {
			t.Fatal(err)
		}
		c.checkResponse(golden.operation, apiResponse{200, http.Header{"Content-Type": {"application/json"}}, body})
	}
	for operation := range c.operations {
		if !c.succeeded[operation] || !c.failed[operation] {
			t.Errorf("%s must both succeed and fail in this test: succeeded=%v, failed=%v", operation, c.succeeded[operation], c.failed[operation])
		}
	}
}

func (c *apiChecker) sendValueRequests() {
	const asJSON = "Accept: application/json"
	c.send(404, "GET /kv/carts/ann", "")
	c.send(204, "PUT /kv/carts/ann?w=all&ttl=1h", "milk", "Content-Type: text/plain", "X-Starling-Meta-Shop: a", newWriteIDHeader())
	etag := c.send(200, "GET /kv/carts/ann", "").header.Get("ETag")
	c.send(412, "GET /kv/carts/ann", "", "If-Match: W/"+etag)
	c.send(304, "GET /kv/carts/ann", "", "If-None-Match: "+etag)
	c.send(204, "PUT /kv/carts/ann?w=all", "\xff", "Content-Encoding: br")
	c.send(300, "GET /kv/carts/ann", "", asJSON)
	c.send(300, "GET /kv/carts/ann", "")
	c.send(412, "PUT /kv/carts/ann?exclusive=true", "tea")
	c.send(400, "PUT /kv/carts/ann", "tea", "X-Starling-Context: nonsense")
	c.send(409, "PUT /kv/carts/ann", "tea", "X-Starling-Write-Id: 00000000-0001-7000-8000-000000000000")
	c.send(413, "GET /kv/carts/"+strings.Repeat("k", 2049), "")
	c.send(428, "DELETE /kv/carts/ann", "")
	c.send(204, "PUT /kv/carts/%FF?w=all", strings.Repeat("large", 2000))
	c.send(204, "PUT /kv/carts/bob?w=all", "tea")
	c.send(200, "GET /traces/"+c.send(204, "PUT /kv/carts/traced?trace=true", "tea").header.Get("X-Starling-Trace"), "")
	c.send(200, "GET /traces/"+c.send(404, "GET /kv/carts/none?trace=true", "").header.Get("X-Starling-Trace"), "")
	c.send(200, "GET /kv/carts", "")
	c.send(200, "GET /kv/carts?limit=1", "")
	c.send(200, "POST /batch", `{"requests": [{"get": "carts/ann"}, {"get": "carts/bob"}, {"get": "carts/cid"}, {"delete": "carts/dan"},
		{"put": "carts/eve", "value": {"base64": "/w=="}, "ttl": 60}]}`)
	c.send(204, "DELETE /kv/carts/bob?overwrite=true", "")
	c.send(404, "GET /kv/carts/bob", "")
	c.send(200, "DELETE /kv/carts?prefix=traced&limit=1", "")
	c.send(400, "DELETE /kv/carts?prefix="+strings.Repeat("k", 2049), "")
}

func (c *apiChecker) sendTypeRequests() {
	for kind, body := range map[string]string{
		"counter": `{"add": 0.5}`,
		"set":     `{"add": ["a", "b", {"base64": "/w=="}], "remove": ["c"]}`,
		"hash":    `{"set": {"a": "text", "base64:/w==": {"base64": "/w=="}, "c": 1}, "add": {"b": 1}}`,
		"zset":    `{"set": {"a": 12.5}, "add": {"b": 1}}`,
	} {
		target := " /" + kind + "/carts/" + kind
		c.send(200, "GET"+target, "")
		c.send(200, "POST"+target, body, newWriteIDHeader())
		c.send(200, "GET /expire/carts/"+kind, "")
		c.send(200, "POST /expire/carts/"+kind, `{"ttl": "30m"}`)
		c.send(200, "GET"+target, "")
		c.send(400, "POST"+target, "{}")
		c.send(200, "DELETE /"+kind+"/carts/missing", "")
		if kind != "counter" {
			item := map[string]string{"set": "item", "hash": "field", "zset": "item"}[kind]
			c.send(200, "GET"+target+"?limit=1", "")
			c.send(200, "GET"+target+"?count=true", "")
			c.send(200, "GET"+target+"?"+item+"=a", "")
			c.send(200, "GET"+target+"?"+item+"=missing", "")
		}
	}
	c.send(200, "GET /zset/carts/zset?by=score&order=desc&limit=1", "")
	c.send(409, "GET /counter/carts/%FF", "")
	c.send(404, "POST /expire/carts/missing", `{"ttl": "never"}`)
	c.send(200, "GET /kv/carts?include=values&order=desc", "")
	c.send(200, "GET /watch/carts?wait=30s", "")
}

func (c *apiChecker) sendBucketRequests() {
	c.send(404, "GET /buckets/copy", "")
	c.send(200, "PUT /buckets/copy", `{"n": 3, "r": 2, "w": "quorum", "ttl": "36h", "home": true, "policy": "lww"}`)
	c.send(200, "PUT /buckets/copy/indexes/email", `{"json": "/email"}`)
	c.send(409, "PUT /buckets/copy/indexes/email", `{"json": "/email", "type": "number"}`)
	c.send(200, "GET /buckets/copy/indexes", "")
	c.send(200, "GET /buckets/copy", "")
	c.send(200, "DELETE /buckets/copy/indexes/email", "")
	c.send(404, "GET /kv/copy?index=email&equals=ann", "")
	const create = `{"atomic": true, "requests": [{"put": "copy/new", "value": "v", "meta": {"a": "b"}, "if_none_match": "*"}]}`
	c.send(200, "POST /batch", create, newWriteIDHeader())
	c.send(412, "POST /batch", create)
	c.send(404, "PATCH /kv/copy/document", `{"a": 1}`)
	c.send(200, "PATCH /kv/copy/document?create=true", `{"a": 1}`, "Content-Type: application/merge-patch+json", newWriteIDHeader())
	c.send(200, "POST /copy/copy?from=carts", "")
	c.send(409, "DELETE /buckets/copy", "")
	c.send(200, "GET /buckets?usage=true", "")
	c.send(200, "GET /export/carts", "")
	c.send(200, "POST /import/copy", `{"key": "queue", "type": "list", "list": {"index": 0, "elements": ["a"]}}`)
	c.send(200, "GET /export/copy", "")
	c.send(200, "POST /drop/copy?all=true", "")
	c.send(200, "DELETE /buckets/copy?keep_keys=true", "")
}

func (c *apiChecker) sendAdminRequests() {
	c.send(200, "PUT /slowlog/threshold", `{"threshold": "1ns"}`)
	c.send(200, "PUT /backup/rewind", "")
	c.send(200, "PUT /log-level", `{"level": "info"}`)
	c.send(200, "PUT /backup/made", `{"time": "2026-12-20T03:00:00Z", "whole": true}`)
	c.send(202, "POST /repair?partition="+c.findOwnPartition(), "")
	for target := range strings.FieldsSeq(`/set/carts/set /livez /readyz?verbose /ok-to-stop /cluster /secrets /metrics /openapi.json /
		/repair-log /repair-log?kind=hints&self=true
		/console/app.js /nodes /nodes?self=true /history /history?self=true /slowlog /hotkeys /log-level /siblings /whatif /whatif/carts
		/samples /usage /debug/pprof/goroutine /explain/carts/ann /explain/carts/set /replica/carts/ann?values=true /replica?partition=0-255
		/replica?partition=0-255&brief=true /repairs /compact /quarantine /dev /node/n2/repairs /change?order=leave&nodes=n5`) {
		c.send(200, "GET "+target, "")
	}
	for target := range strings.FieldsSeq("/slowlog/reset /compact /acknowledge-loss /confirm-start /node/n2/slowlog/reset") {
		c.send(200, "POST "+target, "")
	}
	partition := "?partition=" + c.findOwnPartition()
	c.send(200, "GET /backup/look"+partition+"&snapshot=true", "")
	c.send(200, "GET /backup/records"+partition, "")
	c.send(200, "PUT /backup/changes", "\x00")
	c.send(400, "GET /backup/look"+partition+"&lease=30s", "")
	c.send(200, "POST /backup/release"+partition+"&lease=30s", "")
	c.send(200, "POST /backup/release"+partition, "")
	c.send(200, "PUT /backup/records", `{"over": true}`)
	c.send(200, "PUT /node/n2/backup/records", `{"over": true}`)
	c.send(404, "POST /quarantine/restore/carts/ann?hash=0123456789abcdef", "")
	c.send(404, "POST /quarantine/discard/carts/ann?hash=0123456789abcdef", "")
	c.send(404, "GET /console/missing.js", "")
	c.send(404, "GET /debug/pprof/missing", "")
	c.send(409, "POST /change?order=leave&nodes=n5&basis=stale", "")
	c.send(400, "POST /dev/unknown/n5", "")
}

// findOwnPartition returns the number of a partition of which node n1 is a replica.
func (c *apiChecker) findOwnPartition() string {
	partitions := asList(lookUp(c.decodeJSON(c.send(200, "GET /cluster", "").body), "layout", "partitions"))
	return strconv.Itoa(slices.IndexFunc(partitions, func(owners any) bool { return asList(owners)[0] == "n1" }))
}

// sendWithNodeDown stops a node during a rebalancing, which fills the fields that a healthy cluster omits.
func (c *apiChecker) sendWithNodeDown() {
	c.send(200, "POST /dev/slow/n5?delay=1ms", "")
	c.send(409, "POST /dev/slow/n9?delay=1ms", "")
	c.send(200, "POST /dev/heal", "")
	c.send(400, "POST /dev/heal?node=n5", "")
	c.send(200, "POST /change?order=leave&nodes=n4", "")
	c.send(200, "POST /dev/kill/n5", "")
	c.send(502, "GET /node/n5/repairs", "")
	c.send(503, "PUT /kv/carts/down?n=5&w=all", "tea")
	c.send(503, "GET /ok-to-stop", "")
	for target := range strings.FieldsSeq("/cluster /nodes /whatif /explain/carts/ann?n=5") {
		c.send(200, "GET "+target, "")
	}
}

// sendAccessRequests turns authentication on, and then repeats one request of each operation in ways that must fail.
func (c *apiChecker) sendAccessRequests() {
	token := c.decodeJSON(c.send(200, "POST /tokens", `{"role": "read", "buckets": ["other"], "ttl": "1h", "rate": 100000}`).body)
	c.send(200, "GET /tokens", "")
	c.send(200, "PUT /backup/access", string(c.send(200, "GET /backup/access", "").body))
	const derive = "POST /tokens/derive" // its body names the bucket that the token must allow
	bodies := map[string]string{derive: `{"role": "write", "bucket": "carts", "prefix": "ann/", "ttl": "15m"}`}
	c.send(200, derive, bodies[derive])
	c.send(200, "PUT /access", `{"closed": true}`)
	c.send(404, "DELETE /tokens/st_00000000", "")
	for operation, line := range maps.Clone(c.requests) {
		if strings.HasPrefix(line, "HEAD") { // send repeats each GET with HEAD
			continue
		}
		c.send(431, line, "", "X-Padding: "+strings.Repeat("x", 100<<10))
		if role := lookUp(c.operations[operation], "x-role"); role != "none" {
			c.send(401, line, "", "Authorization: Bearer unknown")
			if role != "any" {
				c.send(403, line, bodies[operation], fmt.Sprint("Authorization: Bearer ", lookUp(token, "token")))
			}
		}
	}
	c.send(200, fmt.Sprint("DELETE /tokens/", lookUp(token, "name")), "")
}

// An apiChecker sends requests to one node's admin port, and compares them and their responses with the
// OpenAPI description. An operation is named by its method and path template, such as "GET /kv/{bucket}".
type apiChecker struct {
	t                 *testing.T
	address, token    string
	document          any
	compiler          *jsonschema.Compiler
	operations        map[string]any
	requests          map[string]string // one request line for each operation that was sent
	succeeded, failed map[string]bool
}

type apiResponse struct {
	status int
	header http.Header
	body   []byte
}

func newAPIChecker(t *testing.T, plan devcluster.Plan) *apiChecker {
	t.Helper()
	nodes, err := devcontrol.Send(t.Context(), devcluster.SocketPath(plan.PortBase), devcontrol.OpStatus, "")
	if err != nil {
		t.Fatal(err)
	}
	text, _ := os.ReadFile(devcluster.FindWorkspace(nodes[0]).Secret())
	secrets, err := secret.Parse(string(text))
	if err != nil {
		t.Fatal(err)
	}
	c := &apiChecker{
		t: t, address: plan.Node(1).Admin, token: secrets.Admins().Token(), compiler: jsonschema.NewCompiler(),
		operations: map[string]any{}, requests: map[string]string{}, succeeded: map[string]bool{}, failed: map[string]bool{},
	}
	c.document = c.decodeJSON([]byte(mustSend(t, http.MethodGet, plan.Node(1).Listen, "/v1/openapi.json", "", http.StatusOK)))
	for template, item := range asObject(lookUp(c.document, "paths")) {
		for method, op := range asObject(item) {
			if lookUp(op, "operationId") != nil {
				c.operations[strings.ToUpper(method)+" "+template] = op
			}
		}
	}
	// The description allows unknown fields, for the sake of later releases. This release must not send any.
	for _, s := range asObject(lookUp(c.document, "components", "schemas")) {
		if lookUp(s, "properties") != nil {
			asObject(s)["additionalProperties"] = false
		}
	}
	c.compiler.AssertFormat()
	c.compiler.AssertContent()
	if err := c.compiler.AddResource("urn:openapi", c.document); err != nil {
		t.Fatal(err)
	}
	return c
}

func asObject(v any) map[string]any {
	o, _ := v.(map[string]any)
	return o
}

func asList(v any) []any {
	l, _ := v.([]any)
	return l
}

// lookUp follows keys through nested JSON objects. It returns nil if one is missing.
func lookUp(v any, keys ...string) any {
	for _, key := range keys {
		v = asObject(v)[key]
	}
	return v
}

// followReference returns the component that v refers to, or v if it is not a reference.
func (c *apiChecker) followReference(v any) any {
	if ref, found := lookUp(v, "$ref").(string); found {
		return lookUp(c.document, strings.Split(ref, "/")[1:]...)
	}
	return v
}

func (c *apiChecker) decodeJSON(text []byte) any {
	c.t.Helper()
	v, err := jsonschema.UnmarshalJSON(bytes.NewReader(text))
	if err != nil {
		c.t.Fatalf("%v: %.200s", err, text)
	}
	return v
}

func newWriteIDHeader() string {
	return "X-Starling-Write-Id: " + kv.NewWriteID(time.Now(), rand.Uint64).String()
}

// validateValue checks a decoded JSON value against a schema of the description.
func (c *apiChecker) validateValue(subject string, schema, value any) {
	c.t.Helper()
	text, err := json.Marshal(schema)
	if err != nil {
		c.t.Fatal(err)
	}
	location := fmt.Sprintf("urn:schema:%x", text)
	_ = c.compiler.AddResource(location, c.decodeJSON(bytes.ReplaceAll(text, []byte(`"#/`), []byte(`"urn:openapi#/`)))) // may exist already
	compiled, err := c.compiler.Compile(location)
	if err == nil {
		err = compiled.Validate(value)
	}
	if err != nil {
		c.t.Errorf("%s: %v", subject, err)
	}
}

// checkExamples validates the examples of all schemas.
func (c *apiChecker) checkExamples() {
	for name, s := range asObject(lookUp(c.document, "components", "schemas")) {
		for _, example := range asList(lookUp(s, "examples")) {
			c.validateValue("the example of "+name, map[string]any{"$ref": "#/components/schemas/" + name}, example)
		}
	}
}

var templateParameter = regexp.MustCompile(`\{\w+\}`)

// findOperation returns the operation that serves a request line such as "GET /kv/carts?limit=1".
func (c *apiChecker) findOperation(line string) string {
	line, _, _ = strings.Cut(line, "?")
	if strings.Contains(line, " /node/") { // the parameter {path} may contain slashes
		line = strings.Join(strings.Split(line, "/")[:4], "/")
	}
	// A literal segment takes precedence over a parameter, and sorts before the parameter's brace.
	for _, operation := range slices.Sorted(maps.Keys(c.operations)) {
		if matches, _ := path.Match(templateParameter.ReplaceAllString(operation, "*"), line); matches {
			return operation
		}
	}
	c.t.Fatalf("%s is not described", line)
	return ""
}

// send sends a request with the admin's token, unless a header replaces it, and checks the response. It
// repeats a GET request with HEAD.
func (c *apiChecker) send(wantStatus int, line, body string, headers ...string) (r apiResponse) {
	c.t.Helper()
	operation := c.findOperation(line)
	c.requests[operation] = line
	// On a busy machine, a request may fail until the nodes have caught up with the previous ones.
	clustertest.Poll(func() bool {
		r = c.roundTrip(line, body, headers)
		return r.status == wantStatus || !slices.Contains([]int{409, 503, 504}, r.status)
	})
	if r.status != wantStatus {
		c.t.Errorf("%.100s: status %d, want %d: %.300s", line, r.status, wantStatus, r.body)
	}
	c.checkResponse(operation, r)
	if schema := lookUp(c.operations[operation], "requestBody", "content", "application/json", "schema"); schema != nil && r.status < 300 {
		c.validateValue("the request body of "+operation, schema, c.decodeJSON([]byte(body)))
	}
	if head := strings.Replace(operation, "GET", "HEAD", 1); head != operation && c.operations[head] != nil {
		c.send(wantStatus, strings.Replace(line, "GET", "HEAD", 1), "", headers...)
	}
	return r
}

func (c *apiChecker) roundTrip(line, body string, headers []string) apiResponse {
	c.t.Helper()
	method, target, _ := strings.Cut(line, " ")
	request, err := http.NewRequestWithContext(c.t.Context(), method, "http://"+c.address+"/v1"+target, strings.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	for _, h := range append([]string{"Authorization: Bearer " + c.token}, headers...) {
		name, value, _ := strings.Cut(h, ": ")
		request.Header.Set(name, value)
	}
	response, err := (&http.Client{Timeout: clustertest.Timeout}).Do(request)
	if err != nil {
		c.t.Fatal(err)
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		c.t.Fatal(err)
	}
	return apiResponse{response.StatusCode, response.Header, text}
}

func (c *apiChecker) checkResponse(operation string, r apiResponse) {
	c.t.Helper()
	c.succeeded[operation] = c.succeeded[operation] || r.status < 400
	c.failed[operation] = c.failed[operation] || r.status >= 400
	subject, responses := fmt.Sprint(operation, " ", r.status), asObject(lookUp(c.operations[operation], "responses"))
	described := c.followReference(responses[strconv.Itoa(r.status)])
	if described == nil {
		if responses["default"] == nil {
			c.t.Errorf("%s: the status is not described", subject)
		}
		return
	}
	c.checkHeaders(subject, asObject(lookUp(described, "headers")), r.header)
	if len(r.body) == 0 {
		return
	}
	mediaType, _, _ := mime.ParseMediaType(r.header.Get("Content-Type"))
	media := lookUp(described, "content", mediaType)
	switch {
	case media == nil && lookUp(described, "content", "*/*") != nil: // a stored value, of any type
	case media == nil:
		c.t.Errorf("%s: the content type %s is not described", subject, mediaType)
	case mediaType == "application/x-ndjson":
		for line := range bytes.Lines(r.body) {
			c.validateValue(subject, lookUp(media, "x-line-schema"), c.decodeJSON(line))
		}
	case mediaType == "application/json":
		body := c.decodeJSON(r.body)
		c.validateValue(subject, lookUp(media, "schema"), body)
		if codes := asList(lookUp(described, "x-error-codes")); codes != nil && !slices.Contains(codes, lookUp(body, "code")) {
			c.t.Errorf("%s: the error code is not described: %s", subject, r.body)
		}
	}
}

// checkHeaders checks that Starling's own response headers are described, and that all described ones are valid.
func (c *apiChecker) checkHeaders(subject string, described map[string]any, header http.Header) {
	c.t.Helper()
	unknown := header.Clone()
	for name, h := range described {
		unknown.Del(name)
		text, schema := header.Get(name), lookUp(c.followReference(h), "schema")
		switch {
		case text == "":
		case lookUp(schema, "type") == "integer":
			c.validateValue(subject+" "+name, schema, json.Number(text))
		default:
			c.validateValue(subject+" "+name, schema, text)
		}
	}
	for name := range unknown {
		if strings.HasPrefix(name, "X-Starling-") && !strings.HasPrefix(name, "X-Starling-Meta-") {
			c.t.Errorf("%s: the header %s is not described", subject, name)
		}
	}
}
