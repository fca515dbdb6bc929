package httpd

import (
	"go/ast"
	"go/parser"
	gotoken "go/token"
	"strconv"
	"testing"

	"github.com/starling-kv/starling/kv"
)

// Every error code declared in the source of package kv has an HTTP status.
func TestEveryCodeHasAStatus(t *testing.T) {
	file, err := parser.ParseFile(gotoken.NewFileSet(), "../../../kv/errors.go", nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	ast.Inspect(file, func(n ast.Node) bool {
		spec, ok := n.(*ast.ValueSpec)
		if !ok {
			return true
		}
		if typ, ok := spec.Type.(*ast.Ident); !ok || typ.Name != "Code" {
			return true
		}
		literal, ok := spec.Values[0].(*ast.BasicLit)
		if !ok {
			t.Fatalf("%s is not a literal", spec.Names[0])
		}
		text, err := strconv.Unquote(literal.Value)
		if err != nil {
			t.Fatal(err)
		}
		if found++; statuses[kv.Code(text)] == 0 {
			t.Errorf("%s (%q) has no status", spec.Names[0], text)
		}
		return true
	})
	if found < 15 {
		t.Errorf("only %d codes found", found)
	}
}
