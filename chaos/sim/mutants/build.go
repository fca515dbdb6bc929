package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// bugVariable is the environment variable that switches on one of the bugs in a shared build.
const bugVariable = "STARLING_PLANTED_BUG"

// build compiles test binaries from the production code with some files replaced.
type build struct {
	dir      string            // holds the overlay and the binaries
	files    map[string][]byte // contents of the replaced files, by path from the module's root
	binaries map[string]string // paths of the compiled test binaries, by package
}

func newBuild(parent string, files map[string][]byte) (*build, error) {
	dir, err := os.MkdirTemp(parent, "build")
	return &build{dir: dir, files: files, binaries: make(map[string]string)}, err
}

// writeOverlay writes the file for go build -overlay, which substitutes the edited source files, and returns
// its path.
func (b *build) writeOverlay() (string, error) {
	replace := make(map[string]string)
	for file, source := range b.files {
		original, err := filepath.Abs(file)
		if err != nil {
			return "", err
		}
		replace[original] = filepath.Join(b.dir, fmt.Sprintf("edited%d.go", len(replace)))
		if err := os.WriteFile(replace[original], source, 0o600); err != nil {
			return "", err
		}
	}
	text, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(b.dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o600)
}

// prepareCommand returns a command that runs a package's tests with the named bug switched on. It compiles the tests on
// first use.
func (b *build) prepareCommand(pkg, bug string, args ...string) (*exec.Cmd, error) {
	if b.binaries[pkg] == "" {
		overlay, err := b.writeOverlay()
		if err != nil {
			return nil, err
		}
		binary := filepath.Join(b.dir, fmt.Sprintf("%d.test", len(b.binaries)))
		compile := exec.CommandContext(context.Background(), "go", "test", "-c", "-vet=off", "-ldflags=-w", "-overlay", overlay, "-o", binary, pkg)
		if out, err := compile.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("build: %w\n%s", err, out)
		}
		b.binaries[pkg] = binary
	}
	cmd := exec.CommandContext(context.Background(), b.binaries[pkg], args...)
	cmd.Dir, cmd.Env = pkg, append(os.Environ(), bugVariable+"="+bug)
	return cmd, nil
}

// planBuilds returns a build for each bug. Compiling takes much longer than catching a bug, so all bugs that change only
// function bodies share one build. There, each edited function first checks whether its bug is switched on.
func planBuilds(dir string, bugs []plantedBug) ([]*build, error) {
	shared, err := newBuild(dir, make(map[string][]byte))
	if err != nil {
		return nil, err
	}
	builds := make([]*build, len(bugs))
	var all []bugSwitch
	for i, b := range bugs {
		edited, err := b.apply(".")
		if err != nil {
			return nil, fmt.Errorf("%s: %w", b.name, err)
		}
		switches, ok, err := makeSwitches(b.name, edited)
		if builds[i] = shared; err == nil && !ok {
			builds[i], err = newBuild(dir, edited)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", b.name, err)
		}
		all = append(all, switches...)
	}
	// last offset first, because an insertion shifts the text after it
	slices.SortStableFunc(all, func(a, b bugSwitch) int { return b.offset - a.offset })
	for _, s := range all {
		if shared.files[s.file.name] == nil {
			shared.files[s.file.name] = s.file.text
		}
		text := shared.files[s.file.name]
		shared.files[s.file.name] = slices.Concat(text[:s.offset], []byte(s.code), text[s.offset:])
		shared.files[filepath.Join(filepath.Dir(s.file.name), "plantedbug.go")] = fmt.Appendf(nil,
			"package %s\n\nimport \"os\"\n\nvar plantedBug = os.Getenv(%q)\n", s.file.tree.Name.Name, bugVariable)
	}
	return builds, nil
}

// bugSwitch is code to insert at the start of a function. If its planted bug is switched on, the code runs an
// edited copy of the function's body instead of the original.
type bugSwitch struct {
	file   *sourceFile
	offset int
	code   string
}

// makeSwitches returns a bugSwitch for each function whose body a planted bug edits. It reports false if
// anything else is edited.
func makeSwitches(bug string, edited map[string][]byte) (switches []bugSwitch, ok bool, err error) {
	for _, name := range slices.Sorted(maps.Keys(edited)) {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, false, err
		}
		before, err := parseFile(name, text)
		if err != nil {
			return nil, false, err
		}
		after, err := parseFile(name, edited[name])
		if err != nil || len(before.tree.Decls) != len(after.tree.Decls) {
			return nil, false, err
		}
		for i, decl := range before.tree.Decls {
			if bytes.Equal(before.textOf(decl), after.textOf(after.tree.Decls[i])) {
				continue
			}
			original, _ := decl.(*ast.FuncDecl)
			mutated, _ := after.tree.Decls[i].(*ast.FuncDecl)
			if original == nil || mutated == nil || !bytes.Equal(before.textOf(original.Type), after.textOf(mutated.Type)) {
				return nil, false, nil
			}
			code := fmt.Sprintf("if plantedBug == %q { %s };", bug, after.callAsLiteral(mutated))
			switches = append(switches, bugSwitch{file: before, offset: int(original.Body.Lbrace), code: code})
		}
	}
	return switches, true, nil
}

// sourceFile is a parsed Go file. A position in it is its byte offset plus one.
type sourceFile struct {
	name string
	text []byte
	tree *ast.File
}

func parseFile(name string, text []byte) (*sourceFile, error) {
	tree, err := parser.ParseFile(token.NewFileSet(), name, text, parser.SkipObjectResolution)
	return &sourceFile{name: name, text: text, tree: tree}, err
}

func (f *sourceFile) textOf(n ast.Node) []byte { return f.text[n.Pos()-1 : n.End()-1] }

// callAsLiteral generates the source of a statement that calls the body of fn as a function literal, and
// passes on any results. The literal declares the parameters again, so that the body's variables have the
// same scopes as in fn.
func (f *sourceFile) callAsLiteral(fn *ast.FuncDecl) string {
	var params, args []string
	for _, field := range fn.Type.Params.List {
		for _, name := range field.Names {
			if name.Name == "_" {
				continue
			}
			arg := name.Name
			if _, variadic := field.Type.(*ast.Ellipsis); variadic {
				arg += "..."
			}
			params, args = append(params, name.Name+" "+string(f.textOf(field.Type))), append(args, arg)
		}
	}
	signature, call := "func("+strings.Join(params, ", ")+")", string(f.textOf(fn.Body))+"("+strings.Join(args, ", ")+")"
	if fn.Type.Results == nil {
		return signature + call + "; return"
	}
	return "return " + signature + " " + string(f.textOf(fn.Type.Results)) + call
}
