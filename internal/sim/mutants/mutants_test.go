package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestEveryEditApplies checks that each planted bug still fits the source and compiles, and that the test
// which should catch it exists. Otherwise only the hour-long run of all bugs would notice a rename.
func TestEveryEditApplies(t *testing.T) {
	root := filepath.Join("..", "..", "..")
	functions := make(map[string][]string) // by package
	checker := newTypeChecker(t, root, bugs())
	for _, b := range bugs() {
		edited, err := b.apply(root)
		if err == nil {
			err = checker.check(edited)
		}
		if err != nil {
			t.Errorf("%s: %v", b.name, err)
		}
		if b.test == "" {
			continue
		}
		if functions[b.pkg] == nil {
			functions[b.pkg] = listTestFunctions(t, filepath.Join(root, b.pkg))
		}
		if name, _, _ := strings.Cut(b.test, "/"); !slices.Contains(functions[b.pkg], name) {
			t.Errorf("%s: package %q has no test %s: update the bug's pkg and test", b.name, b.pkg, name)
		}
	}
}

// listTestFunctions returns the names of the functions that the test files in dir declare.
func listTestFunctions(t *testing.T, dir string) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "*_test.go"))
	if err != nil {
		t.Fatal(err)
	}
	var names []string
	for _, file := range files {
		tree, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range tree.Decls {
			if f, ok := decl.(*ast.FuncDecl); ok && f.Recv == nil {
				names = append(names, f.Name.Name)
			}
		}
	}
	return names
}

func TestMutate(t *testing.T) {
	const source = "package p\n\nfunc f(a int) int {\n\tif a < 1 {\n\t\ta++\n\t}\n\tswitch a {\n\tcase 0:\n\t\ta = 9\n\t}\n\treturn a + 2\n}\n"
	want := []string{
		"statement dropped", "< becomes <=", "< becomes >=", "1 becomes 2", "statement dropped",
		"statement dropped", "0 becomes 1", "9 becomes 10", "+ becomes -", "2 becomes 3",
	}
	for i := range len(want) + 1 {
		tree, err := parser.ParseFile(token.NewFileSet(), "p.go", source, 0)
		if err != nil {
			t.Fatal(err)
		}
		what, _ := mutate(tree, i)
		if i < len(want) && what != want[i] || i == len(want) && what != "" {
			t.Errorf("change %d: %q", i, what)
		}
	}
}
