package layers

import (
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/kv"
)

// TestItemKindsAreNotListedByHand rejects code that would silently miss a new kind of item. It complements the
// linter "exhaustive", which sees only switches, and accepts any switch that has a default.
func TestItemKindsAreNotListedByHand(t *testing.T) {
	files := token.NewFileSet()
	err := docstest.WalkProject("../../..", func(path string) error {
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "testdata") {
			return nil
		}
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for node := range ast.Preorder(file) {
			if problem := checkKindUse(node); problem != "" {
				t.Errorf("%v: %s", files.Position(node.Pos()), problem)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestCheckKindUse(t *testing.T) {
	for source, rejected := range map[string]bool{
		"for k := kv.ItemSet; k <= kv.ItemReceipt; k++ {}":                      true,
		"switch k { case kv.ItemSet: default: }":                                true,
		"clear(kv.ItemSet, kv.ItemHash, kv.ItemZSet)":                           true,
		"_ = map[K]int{kv.ItemSet: 1, kv.ItemHash: 2, kv.ItemList: 3}":          true,
		"_ = k == ItemSet || k == ItemHash || k == ItemZSet":                    true,
		"_ = []K{ItemSet, ItemHash, ItemZSet, ItemList, ItemStream}":            false,
		"switch { case k == kv.ItemSet: default: }":                             false,
		"run(func() { add(kv.ItemSet); add(kv.ItemHash); add(kv.ItemStream) })": false,
	} {
		code, err := parser.ParseExpr("func() {" + source + "}")
		if err != nil {
			t.Fatal(err)
		}
		isRejected := func(n ast.Node) bool { return checkKindUse(n) != "" }
		if got := slices.ContainsFunc(slices.Collect(ast.Preorder(code)), isRejected); got != rejected {
			t.Errorf("%s: rejected = %v, want %v", source, got, rejected)
		}
	}
}

// checkKindUse returns what is wrong with the way in which a node names item kinds, or an empty string.
func checkKindUse(node ast.Node) string {
	switch n := node.(type) {
	case *ast.SwitchStmt:
		overKinds, hasDefault := false, false
		for _, statement := range n.Body.List {
			if clause, ok := statement.(*ast.CaseClause); ok {
				overKinds = overKinds || slices.ContainsFunc(clause.List, func(e ast.Expr) bool { return parseKind(e) != 0 })
				hasDefault = hasDefault || clause.List == nil
			}
		}
		if overKinds && hasDefault {
			return "a default hides missing item kinds from the linter: list every kind"
		}
	case *ast.BinaryExpr:
		orders := slices.Contains([]token.Token{token.LSS, token.LEQ, token.GTR, token.GEQ}, n.Op)
		if orders && (parseKind(n.X) != 0 || parseKind(n.Y) != 0) {
			return "the order of item kinds means nothing: use kv.ItemKinds, or a predicate such as kv.IsChunked"
		}
		return checkKindList(n)
	case *ast.CompositeLit, *ast.CallExpr:
		return checkKindList(n)
	}
	return ""
}

// checkKindList requires an expression that names three or more kinds to name every kind of collection.
func checkKindList(list ast.Node) string {
	named := make(map[kv.ItemKind]bool)
	ast.Inspect(list, func(n ast.Node) bool {
		if kind := parseKind(n); kind != 0 {
			named[kind] = true
		}
		switch n.(type) {
		case *ast.FuncLit, *ast.CallExpr: // a nested function or call is checked on its own
			return n == list
		}
		return true
	})
	if len(named) >= 3 && slices.ContainsFunc(kv.CollectionKinds(), func(kind kv.ItemKind) bool { return !named[kind] }) {
		return "this list of item kinds is incomplete: add the others, or use kv.SelectKinds"
	}
	return ""
}

// parseKind returns the kind that a constant such as kv.ItemSet stands for, and zero for any other node.
func parseKind(node ast.Node) kv.ItemKind {
	switch n := node.(type) {
	case *ast.SelectorExpr:
		return parseKind(n.Sel)
	case *ast.Ident:
		if name, ok := strings.CutPrefix(n.Name, "Item"); ok {
			kind, _ := kv.ParseItemKind(strings.ToLower(name))
			return kind
		}
	}
	return 0
}
