package main

import (
	"bytes"
	"context"
	"fmt"
	"go/ast"
	"go/format"
	"go/parser"
	"go/token"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
)

// listTargets returns the files that are mutated mechanically: the merge, the quorum, the token and the record
// encoding.
func listTargets() []string {
	return []string{
		"kv/record.go", "vclock/set.go", "vclock/clock.go", "vclock/token.go", "coordinator/quorum/tally.go", "kv/codec.go",
	}
}

// mutant is a source file with one small mechanical change.
type mutant struct {
	file, where, what string
	source            []byte
}

// runMechanical runs each mutant against the unit tests of its package, which is quick, and the survivors
// against the simulation.
func runMechanical(s settings, out io.Writer) error {
	var total, units, sims, live int
	for _, file := range listTargets() {
		if !s.selects(file) {
			continue
		}
		list, err := mutantsOf(file)
		if err != nil {
			return err
		}
		for _, m := range list {
			v, err := testMutant(s, m)
			switch {
			case err != nil:
				return fmt.Errorf("%s: %w", m.where, err)
			case v.checkers == doesNotCompile:
				_, _ = fmt.Fprintf(out, "%s: %s: does not compile\n", m.where, m.what)
				continue
			case v.checkers == "unit tests":
				units++
			case v.checkers != "":
				sims++
				_, _ = fmt.Fprintf(out, "%s: %s: caught by %s after %s seeds\n", m.where, m.what, v.checkers, v.seeds)
			default:
				live++
				_, _ = fmt.Fprintf(out, "LIVES %s: %s (%s seeds)\n", m.where, m.what, v.seeds)
			}
			total++
		}
	}
	_, _ = fmt.Fprintf(out, "figure: %d mutants: %d caught by unit tests, %d by the simulation, %d live\n", total, units, sims, live)
	if live > 0 {
		_, _ = fmt.Fprintf(out, "missed: %d mechanical mutants live; chaos/sim/README.md lists those that change no behaviour\n", live)
	}
	return nil
}

// doesNotCompile is the verdict for a change that does not compile. Such a change is not counted.
const doesNotCompile = "compiler"

func testMutant(s settings, m mutant) (verdict, error) {
	dir, err := os.MkdirTemp("", "mutants")
	if err != nil {
		return verdict{}, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	mutated, err := newBuild(dir, map[string][]byte{m.file: m.source})
	if err != nil {
		return verdict{}, err
	}
	overlay, err := mutated.writeOverlay()
	if err != nil {
		return verdict{}, err
	}
	// A fixed seed gives every mutant the same random tests. Failing inputs are not minimized, and a timeout
	// counts as catching the mutant. The flag -run includes the slow tests.
	out, err := exec.CommandContext(context.Background(), "go", "test", "-overlay", overlay, "-vet=off", "-timeout=20s", "-failfast",
		"-run=.", "./"+filepath.Dir(m.file), "-rapid.seed=1", "-rapid.nofailfile", "-rapid.shrinktime=1ns").CombinedOutput()
	switch {
	case err == nil:
		return simulate(s, mutated)
	case bytes.Contains(out, []byte("[build failed]")):
		return verdict{checkers: doesNotCompile}, nil
	}
	return verdict{checkers: "unit tests"}, nil
}

// mutantsOf returns all mechanical mutants of a file.
func mutantsOf(file string) ([]mutant, error) {
	source, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var out []mutant
	for i := 0; ; i++ {
		// The file is parsed again for each mutant, because mutate changes the tree.
		set := token.NewFileSet()
		tree, err := parser.ParseFile(set, file, source, parser.ParseComments)
		if err != nil {
			return nil, err
		}
		what, at := mutate(tree, i)
		if what == "" {
			return out, nil
		}
		var b bytes.Buffer
		if err := format.Node(&b, set, tree); err != nil {
			return nil, err
		}
		out = append(out, mutant{file: file, where: set.Position(at).String(), what: what, source: b.Bytes()})
	}
}

// mutate applies the i-th possible change to the tree and describes it. It returns "" if there are not that
// many.
func mutate(tree *ast.File, i int) (what string, at token.Pos) {
	next := func() bool { i--; return i == -1 }
	drop := func(list *[]ast.Stmt) {
		for k, s := range *list {
			if isDroppable(s) && next() {
				what, at = "statement dropped", s.Pos()
				*list = slices.Concat((*list)[:k], (*list)[k+1:])
				return
			}
		}
	}
	ast.Inspect(tree, func(n ast.Node) bool {
		if what != "" {
			return false
		}
		switch n := n.(type) {
		case *ast.BinaryExpr:
			for _, op := range listReplacements(n.Op) {
				if next() {
					what, at = fmt.Sprintf("%v becomes %v", n.Op, op), n.OpPos
					n.Op = op
				}
			}
		case *ast.BasicLit:
			if v, err := strconv.Atoi(n.Value); n.Kind == token.INT && err == nil && next() {
				what, at = fmt.Sprintf("%d becomes %d", v, v+1), n.Pos()
				n.Value = strconv.Itoa(v + 1)
			}
		case *ast.BlockStmt:
			drop(&n.List)
		case *ast.CaseClause:
			drop(&n.Body)
		}
		return what == ""
	})
	return what, at
}

// listReplacements returns the operators that mutants use in place of op.
func listReplacements(op token.Token) []token.Token {
	switch op {
	case token.LSS:
		return []token.Token{token.LEQ, token.GEQ}
	case token.LEQ:
		return []token.Token{token.LSS, token.GTR}
	case token.GTR:
		return []token.Token{token.GEQ, token.LEQ}
	case token.GEQ:
		return []token.Token{token.GTR, token.LSS}
	case token.EQL:
		return []token.Token{token.NEQ}
	case token.NEQ:
		return []token.Token{token.EQL}
	case token.LAND:
		return []token.Token{token.LOR}
	case token.LOR:
		return []token.Token{token.LAND}
	case token.ADD:
		return []token.Token{token.SUB}
	case token.SUB:
		return []token.Token{token.ADD}
	default:
		return nil
	}
}

// isDroppable reports whether a block is likely to compile without the statement.
func isDroppable(s ast.Stmt) bool {
	switch s := s.(type) {
	case *ast.ExprStmt, *ast.IfStmt, *ast.IncDecStmt:
		return true
	case *ast.AssignStmt:
		return s.Tok != token.DEFINE
	default:
		return false
	}
}
