package layers

import (
	"flag"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var writeAPI = flag.String("write-api", "", "write the public API to this file, to record a release")

// publicPackages are the packages whose exported names programs may rely on. In addition, node.Start with its Config and
// Node is public, and so are the types of kv that the public API uses.
var publicPackages = []string{"client", "client/clienttest", "merkle", "ring", "vclock"}

// TestPublicAPI checks that every declaration of the recorded releases still exists with the same type.
func TestPublicAPI(t *testing.T) {
	current := listAPI(t)
	if *writeAPI != "" {
		if err := os.WriteFile(*writeAPI, []byte(strings.Join(current, "\n")+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return
	}
	records, _ := filepath.Glob("testdata/api-*.txt") // the pattern is valid
	if len(records) == 0 {
		t.Fatal("testdata has no record of a release's API")
	}
	for _, record := range records {
		released, err := os.ReadFile(record)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(released)) {
			if _, found := slices.BinarySearch(current, strings.TrimSpace(line)); !found {
				t.Errorf("removed or changed since %s: %s", record, line)
			}
		}
	}
}

// listAPI returns one line for each public declaration, field and method, in sorted order.
func listAPI(t *testing.T) []string {
	t.Helper()
	load := newLoader(t, append([]string{"kv", "node"}, publicPackages...))
	var lines []string
	for _, path := range publicPackages {
		scope := load(path).Scope()
		for _, name := range scope.Names() {
			lines = append(lines, describeObject(scope.Lookup(name))...)
		}
	}
	lines = append(lines, listNodeAPI(load("node").Scope())...)
	kv, seen := load("kv").Scope(), make(map[string]bool)
	for i := 0; i < len(lines); i++ { // not a range loop, because the body appends to lines
		for _, m := range kvName.FindAllStringSubmatch(lines[i], -1) {
			if seen[m[1]] {
				continue
			}
			seen[m[1]] = true
			for _, name := range kv.Names() { // find the referenced kv type, and the constants of that type
				o := kv.Lookup(name)
				if _, isConst := o.(*types.Const); name == m[1] || isConst && o.Type() == kv.Lookup(m[1]).Type() {
					lines = append(lines, describeObject(o)...)
				}
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// listNodeAPI returns the lines for node.Start, the methods of Node, and Config with the names of its nested fields.
func listNodeAPI(node *types.Scope) (lines []string) {
	for _, name := range []string{"Start", "Config", "Node"} {
		lines = append(lines, describeObject(node.Lookup(name))...)
	}
	config, _ := node.Lookup("Config").Type().Underlying().(*types.Struct)
	for field := range config.Fields() {
		if nested, ok := field.Type().Underlying().(*types.Struct); ok {
			for f := range nested.Fields() {
				if f.Exported() {
					lines = append(lines, "node.Config."+field.Name()+"."+f.Name())
				}
			}
		}
	}
	// Omit the embedded field Node.Core. Go exports it, but it is not part of the supported API.
	return slices.DeleteFunc(lines, func(line string) bool { return strings.HasPrefix(line, "node.Node.Core ") })
}

var kvName = regexp.MustCompile(`\bkv\.(\w+)`)

// newLoader compiles packages of the module, and returns a function that loads their types.
func newLoader(t *testing.T, paths []string) func(path string) *types.Package {
	t.Helper()
	list := exec.CommandContext(t.Context(), "go", "list", "-export", "-f", "{{.Export}}")
	for _, path := range paths {
		list.Args = append(list.Args, "./"+path)
	}
	list.Dir, list.Stderr = root, os.Stderr
	out, err := list.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	files := strings.Split(string(out), "\n")
	loader := importer.ForCompiler(token.NewFileSet(), "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(files[slices.Index(paths, strings.TrimPrefix(path, module+"/"))])
	})
	return func(path string) *types.Package {
		pkg, err := loader.Import(module + "/" + path)
		if err != nil {
			t.Fatal(err)
		}
		return pkg
	}
}

// describeObject returns the API lines of a declaration, with those of its fields and methods if it is a type.
func describeObject(o types.Object) []string {
	if !o.Exported() {
		return nil
	}
	name := o.Pkg().Name() + "." + o.Name()
	named, isNamed := o.Type().(*types.Named)
	if _, isType := o.(*types.TypeName); !isType || !isNamed {
		return []string{name + " " + describeType(o.Type())}
	}
	lines := []string{name + " " + describeType(named.Underlying())}
	if fields, ok := named.Underlying().(*types.Struct); ok {
		lines[0] = name + " struct"
		for f := range fields.Fields() {
			if f.Exported() {
				lines = append(lines, name+"."+f.Name()+" "+describeType(f.Type()))
			}
		}
	}
	for m := range named.Methods() {
		if m.Exported() {
			lines = append(lines, name+"."+m.Name()+" "+describeType(m.Type()))
		}
	}
	return lines
}

// describeType formats a type without the names of parameters and results, which may change.
func describeType(t types.Type) string {
	return parameterName.ReplaceAllString(types.TypeString(t, (*types.Package).Name), "$1")
}

var parameterName = regexp.MustCompile(`(\(|, )[a-z_]\w* `)
