package layers

import (
	"bytes"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A violation says where a file breaks a rule, and how.
type violation struct {
	rule  rule
	where string // file:line
	what  string
}

func (c violation) String() string {
	return fmt.Sprintf("%s: %s: %s (%s)", c.where, c.rule.name, c.what, c.rule.why)
}

// source is one parsed file and the violations found in it.
type source struct {
	name       string // relative to the module's root, with slashes
	text       []byte
	files      *token.FileSet
	tree       *ast.File
	violations []violation
}

// check returns the rules that a file violates. name is its path relative to the module's root, and text is its
// contents.
func check(name string, text []byte) ([]violation, error) {
	s := &source{name: name, text: text, files: token.NewFileSet()}
	tree, err := parser.ParseFile(s.files, name, text, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return nil, fmt.Errorf("parse: %w", err)
	}
	s.tree = tree
	s.checkName()
	s.checkMarkers()
	s.checkLength()
	s.checkSleep()
	in, ok := findLayer(path.Dir(name))
	if !ok {
		s.report(unranked, tree.Package, path.Dir(name))
		return s.violations, nil
	}
	s.checkImports(in)
	if in.pure && !s.isTest() {
		s.checkPure()
	}
	return s.violations, nil
}

func (s *source) report(r rule, at token.Pos, what string) {
	where := fmt.Sprintf("%s:%d", s.name, s.files.Position(at).Line)
	s.violations = append(s.violations, violation{rule: r, where: where, what: what})
}

// isTest reports whether the file is a test, or belongs to a package of test helpers
// such as node/storage/enginetest.
func (s *source) isTest() bool {
	return strings.HasSuffix(s.name, "_test.go") || strings.HasSuffix(path.Dir(s.name), "test")
}

func (s *source) checkName() {
	names := []string{path.Base(path.Dir(s.name)), strings.TrimSuffix(s.tree.Name.Name, "_test")}
	for _, name := range slices.Compact(names) {
		if slices.Contains(vagueNames, name) {
			s.report(vagueName, s.tree.Package, name)
		}
	}
}

var marker = regexp.MustCompile(`\b(TODO|FIXME)\b`)

func (s *source) checkMarkers() {
	for _, group := range s.tree.Comments {
		for _, c := range group.List {
			if found := marker.FindString(c.Text); found != "" {
				s.report(unfinished, c.Pos(), found)
			}
		}
	}
}

func (s *source) checkLength() {
	if lines := bytes.Count(s.text, []byte("\n")); !s.isTest() && lines > maxFileLines {
		s.report(tooLong, s.tree.Package, fmt.Sprintf("%d lines", lines))
	}
}

func (s *source) checkSleep() {
	if !s.isTest() || s.hasImport("testing/synctest") {
		return
	}
	s.eachUse("time", func(at token.Pos, name string) {
		if name == "Sleep" {
			s.report(sleep, at, "time.Sleep")
		}
	})
}

func (s *source) checkImports(in layer) {
	for _, spec := range s.tree.Imports {
		target := importPath(spec)
		folder, ours := strings.CutPrefix(target, module+"/")
		if !ours {
			if in.only != nil && isThirdParty(target) && !s.isTest() {
				s.report(standalone, spec.Pos(), target)
			}
			continue
		}
		to, ok := findLayer(folder)
		if !ok {
			s.report(unranked, spec.Pos(), folder)
			continue
		}
		if broken, ok := checkImport(in, to); ok {
			s.report(broken, spec.Pos(), fmt.Sprintf("%s (rank %d) imports %s (rank %d)", in.path, in.rank, to.path, to.rank))
		}
	}
}

// checkImport returns the rule that an import violates, and false if it violates none. from is the importing
// layer, and to is the imported one.
func checkImport(from, to layer) (rule, bool) {
	switch {
	case from.path == to.path:
		return rule{}, false
	case from.rank < to.rank:
		return upward, true
	case from.only != nil && !slices.Contains(from.only, to.path):
		return standalone, true
	case from.rank > to.rank:
		return rule{}, false
	}
	for _, n := range allowedPeers {
		if n.from == from.path && n.to == to.path {
			return rule{}, false
		}
	}
	return sideways, true
}

// findLayer returns the import layer that a folder belongs to. It reports false if the folder needs its own
// entry in the table of layers but has none.
func findLayer(folder string) (layer, bool) {
	for at := folder; at != "."; at = path.Dir(at) {
		i := slices.IndexFunc(layers, func(r layer) bool { return r.path == at })
		if i >= 0 {
			return layers[i], at == folder || !hasSublayers(layers[i])
		}
	}
	return layer{}, false
}

// hasSublayers reports whether any subfolder of r has its own entry in the table of import layers.
func hasSublayers(r layer) bool {
	return slices.ContainsFunc(layers, func(x layer) bool { return strings.HasPrefix(x.path, r.path+"/") })
}

func (s *source) checkPure() {
	for _, spec := range s.tree.Imports {
		if target := importPath(spec); slices.Contains(impurePackages, target) {
			s.report(impureImport, spec.Pos(), target)
		}
	}
	ast.Inspect(s.tree, func(n ast.Node) bool {
		if g, ok := n.(*ast.GoStmt); ok {
			s.report(goroutine, g.Pos(), "go statement")
		}
		return true
	})
	for _, target := range []string{"math/rand", "math/rand/v2"} {
		s.eachUse(target, func(at token.Pos, name string) {
			if !slices.Contains(seededNames, name) {
				s.report(globalRandom, at, "rand."+name)
			}
		})
	}
}

// eachUse calls f for every name that the file uses from the imported package target.
func (s *source) eachUse(target string, f func(at token.Pos, name string)) {
	for _, spec := range s.tree.Imports {
		if importPath(spec) != target {
			continue
		}
		local := path.Base(strings.TrimSuffix(target, "/v2"))
		if spec.Name != nil {
			local = spec.Name.Name
		}
		ast.Inspect(s.tree, func(n ast.Node) bool {
			if sel, ok := n.(*ast.SelectorExpr); ok {
				if x, ok := sel.X.(*ast.Ident); ok && x.Name == local {
					f(sel.Pos(), sel.Sel.Name)
				}
			}
			return true
		})
	}
}

func (s *source) hasImport(target string) bool {
	return slices.ContainsFunc(s.tree.Imports, func(spec *ast.ImportSpec) bool { return importPath(spec) == target })
}

func importPath(spec *ast.ImportSpec) string {
	p, err := strconv.Unquote(spec.Path.Value)
	if err != nil {
		return spec.Path.Value
	}
	return p
}

// isThirdParty reports whether an import path begins with a host name. Paths
// of the standard library do not.
func isThirdParty(target string) bool {
	host, _, _ := strings.Cut(target, "/")
	return strings.Contains(host, ".")
}
