package httpd

import (
	"cmp"
	"flag"
	"go/ast"
	"go/parser"
	gotoken "go/token"
	"go/types"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/kv"
)

var update = flag.Bool("update", false, "regenerate the table in docs/reference/errors.md")

// Whether a write that failed with a code may have been applied. docs/reference/errors.md explains these words.
const (
	never    = "no"
	rarely   = "rarely"
	possibly = "possibly"
	readOnly = "only reads fail"
)

// errorAdvice is the part of the error reference that the declarations do not provide.
var errorAdvice = map[kv.Code]struct{ applied, meaning, retry string }{
	"bad_request": {
		rarely, "The request is invalid. Status 417 rejects the `Expect` header, and 505 the HTTP version.",
		"No. The message says how to correct the request.",
	},
	"bad_session": {never, "`X-Starling-Session` is malformed, forged or expired.", "No. Start a session with `new`."},
	"bad_context": {
		never, "`X-Starling-Context` is malformed or belongs to another key, or a change feed's cursor is invalid.",
		"No. Read the key again, or watch without the cursor.",
	},
	"context_expired": {never, "`X-Starling-Context` is too old.", "No. Read the key again."},
	"no_access":       {never, "The [access token](../security.md#roles) is missing, unknown or expired.", "No. Send a valid token."},
	"lacks_role":      {never, "The access token does not permit this request.", "No. Use a token with the required role and buckets."},
	"https_required":  {never, "The node accepts this request only over [HTTPS](../security.md#tls).", "No. Use HTTPS."},
	"foreign_page": {
		never, "A browser sent the request for an [untrusted web page](../http.md#browsers-and-cors).",
		"No. Allow the page's origin or host name.",
	},
	"not_found":          {rarely, "The key, item, bucket or index does not exist.", "No."},
	"no_route":           {never, "This port has no such route.", "No. Check the path, the port and the node's version."},
	"method_not_allowed": {never, "The route does not support the method.", "No. The `Allow` header lists the supported methods."},
	"too_slow":           {never, "The request did not arrive within the [time limits](limits.md#http-requests).", "Yes, without pauses."},
	"too_many_siblings": {
		rarely, "The key has the maximum number of [siblings](../http.md#siblings).",
		"No. Read the siblings and write their merged value, or replace them with `overwrite=true`.",
	},
	"not_number": {
		rarely, "A counter operation or an increment found a value that is not a number, or the result is out of range.", "No.",
	},
	"taken":      {rarely, "Another key of the key group has the same value in a unique index.", "No. Choose another value."},
	"wrong_kind": {rarely, "The key holds a different data type than the request expects.", "No. Delete the key, or use another one."},
	"linked_bucket": {
		rarely, "The bucket is linked to another cluster, and does not support the feature.", "No. The message names an alternative.",
	},
	"write_id_expired": {
		possibly, "The write ID is too old or in the future, or a retry in a newly linearizable bucket cannot be checked.",
		"No. Read the key, and use a new ID if you write again.",
	},
	"write_id_reused": {rarely, "The write ID was already used for a different value of this key.", "No. Use a new ID for each write."},
	"refused": {
		rarely, "An admin request is valid, but the cluster cannot carry it out in its current state.",
		"Only after you have removed the cause that the message names.",
	},
	"replanned": {
		never, "The cluster has changed since the plan for a [topology change](../rebalancing.md) was made.", "No. Review the new plan.",
	},
	"length_required": {
		never, "The request does not give its body's length.", "No. Send `Content-Length` (0 for an empty value), or use chunked encoding.",
	},
	"precondition": {
		possibly, "A [condition](../http.md#conditional-requests-and-etags) or `exclusive=true` failed.", "No. Read the key again.",
	},
	"too_large": {rarely, "The data (413) or the request headers (431) exceed a [limit](limits.md#http-requests).", "No."},
	"context_required": {
		rarely, "A delete has no `X-Starling-Context` that identifies a value. Or a write has an ETag in `If-Match` but no context, " +
			"in a bucket that is not [linearizable](../http.md#linearizable-buckets).",
		"No. Read the key and send the context of the response. A delete can also use `overwrite=true`, and an ETag a linearizable bucket.",
	},
	"over_rate": {never, "The access token has exceeded its rate limit.", "Yes, after the time in `Retry-After`."},
	"internal":  {possibly, "The node had an unexpected error, and logged the cause.", "Yes, on another node."},
	"node_unreached": {
		possibly, "The node could not forward an admin request to the node that `/node/{name}/` names.", "Yes, once that node is up.",
	},
	"quorum_unreached": {possibly, "Too few replicas responded successfully.", "Yes."},
	"overloaded":       {possibly, "The node is [overloaded](limits.md#overload).", "Yes, after the time in `Retry-After`."},
	"not_ready": {
		possibly, "The node cannot serve the request at present, for example because it is starting, stopping or building an index.",
		"Yes, on another node.",
	},
	"timeout": {possibly, "The request did not finish within its `timeout`.", "Yes."},
	"stale": {
		readOnly, "The replicas that responded are behind the read's `X-Starling-Context`, " +
			"or too few replicas hold the result of a read with `monotonic=true`.", "Yes.",
	},
	"over_quota": {
		possibly, "The bucket has reached its [quota](../buckets.md#quotas). Reads and removals still succeed.",
		"Only after data has been deleted, or the quota raised.",
	},
	"disk_full": {
		possibly, "There is no disk space for writes. [Deletes still succeed](../sizing.md#disk).", "Only after space has been freed.",
	},
}

// The reference lists every error code that the source of package kv or of the API declares, with every status that the
// source gives it. A code without a status or without advice fails the test.
func TestErrorReference(t *testing.T) {
	statusesOf := findErrorCodes(t)
	for code, list := range statusesOf {
		if _, ok := errorAdvice[code]; !ok || len(list) == 0 {
			t.Fatalf("the code %s needs an HTTP status and an entry in errorAdvice; then run make docs", code)
		}
	}
	for code := range errorAdvice {
		if statusesOf[code] == nil {
			t.Fatalf("errorAdvice describes the code %s, which does not exist", code)
		}
	}
	rows := make([][]string, 0, len(statusesOf))
	for _, code := range slices.SortedFunc(maps.Keys(statusesOf), func(a, b kv.Code) int {
		return cmp.Or(cmp.Compare(statusesOf[a][0], statusesOf[b][0]), cmp.Compare(a, b))
	}) {
		advice := errorAdvice[code]
		rows = append(rows, []string{
			strings.Join(statusesOf[code], ", "), docstest.Code(string(code)), advice.meaning, advice.applied, advice.retry,
		})
	}
	header := []string{"Status", "Code", "Meaning", "Write applied?", "Retry the same request?"}
	docstest.Check(t, "../../../docs/reference/errors.md", docstest.Table(header, rows), *update)
}

// findErrorCodes returns each declared error code with its HTTP statuses in ascending order. A status comes from the
// statuses map, or from a literal of type [Error].
func findErrorCodes(t *testing.T) map[kv.Code][]string {
	t.Helper()
	values := map[string]kv.Code{}    // by the name of the constant
	explicit := map[string][]string{} // statuses, by the name of the constant
	aliases := map[string]string{}    // constants that repeat another one
	inspectSources(t, func(n ast.Node) {
		switch n := n.(type) {
		case *ast.ValueSpec:
			if len(n.Values) != 1 {
				return
			}
			aliases[n.Names[0].Name] = unqualifiedName(n.Values[0])
			if text, err := strconv.Unquote(types.ExprString(n.Values[0])); err == nil && unqualifiedName(n.Type) == "Code" {
				values[n.Names[0].Name] = kv.Code(text)
			}
		case *ast.CompositeLit:
			fields := map[string]string{}
			for _, element := range n.Elts {
				if pair, ok := element.(*ast.KeyValueExpr); ok {
					fields[unqualifiedName(pair.Key)] = unqualifiedName(pair.Value)
				}
			}
			if unqualifiedName(n.Type) == "Error" && fields["Status"] != "" {
				explicit[fields["Code"]] = append(explicit[fields["Code"]], lookUpStatus(t, fields["Status"]))
			}
		}
	})
	found := map[kv.Code][]string{}
	for _, code := range values {
		found[code] = nil
		if status, ok := statuses[code]; ok {
			found[code] = []string{strconv.Itoa(status)}
		}
	}
	for name, list := range explicit {
		code := cmp.Or(values[name], values[aliases[name]], kv.Code(name))
		found[code] = slices.Compact(slices.Sorted(slices.Values(append(list, found[code]...))))
	}
	return found
}

// inspectSources calls visit for each syntax node in package kv and in the packages of the API, without their tests.
func inspectSources(t *testing.T, visit func(ast.Node)) {
	t.Helper()
	for _, pattern := range []string{"../../../kv/*.go", "../../*.go", "../*.go", "../*/*.go"} {
		paths, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		for _, path := range paths {
			if strings.HasSuffix(path, "_test.go") {
				continue
			}
			file, err := parser.ParseFile(gotoken.NewFileSet(), path, nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			for n := range ast.Preorder(file) {
				visit(n)
			}
		}
	}
}

// unqualifiedName returns the name in an expression such as Code or kv.Code, and "" for any other expression.
func unqualifiedName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	}
	return ""
}

// lookUpStatus returns the number of an HTTP status, given the name of its constant, such as StatusBadGateway.
func lookUpStatus(t *testing.T, name string) string {
	t.Helper()
	for status := http.StatusBadRequest; status <= http.StatusNetworkAuthenticationRequired; status++ {
		if name == "Status"+strings.ReplaceAll(http.StatusText(status), " ", "") {
			return strconv.Itoa(status)
		}
	}
	t.Fatalf("%s is not the name of an HTTP error status", name)
	return ""
}
