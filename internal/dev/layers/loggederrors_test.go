package layers

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const loggedErrorsFile = "testdata/logged_errors.txt"

var (
	// errorLogPattern matches a log call that is a warning or worse, has a variable level, or includes an error.
	errorLogPattern = regexp.MustCompile(`(?s)^[\w.]*\b\w*[lL]og(?:ger)?\.(?:(?:Warn|Error)f?\(|Log\(|(?:Info|Debug)\(.*zap\.Error\()`)
	reportPattern   = regexp.MustCompile(`background\.(\w+)\.Report`)
	outcomePattern  = regexp.MustCompile(`^(job|doctor|event|startup|request) (\S.*)`)
)

// findLoggedErrors returns the message of each error that a source file logs.
func findLoggedErrors(source string) (messages []string, err error) {
	file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	for n := range ast.Preorder(file) {
		if call, ok := n.(*ast.CallExpr); ok && errorLogPattern.MatchString(source[call.Pos()-1:call.End()-1]) {
			messages = append(messages, strings.TrimPrefix(strings.TrimPrefix(source[call.Lparen:call.Rparen-1], "level, "), `"`))
		}
	}
	return messages, nil
}

// scanServerCode returns the logged errors as "package: message", and the jobs whose results are reported.
func scanServerCode(t *testing.T) (logged []string, reported map[string]bool) {
	t.Helper()
	reported = make(map[string]bool)
	root := os.DirFS("../../..")
	visit := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "testdata") {
			return err
		}
		source, err := fs.ReadFile(root, path)
		if err != nil {
			return err
		}
		for _, m := range reportPattern.FindAllSubmatch(source, -1) {
			reported[string(m[1])] = true
		}
		messages, err := findLoggedErrors(string(source))
		for _, m := range messages {
			logged = append(logged, filepath.Base(filepath.Dir(path))+": "+m)
		}
		return err
	}
	for _, dir := range []string{"antientropy", "cmd", "coordinator", "hints", "internal", "merkle", "node", "readrepair"} {
		if err := fs.WalkDir(root, dir, visit); err != nil {
			t.Fatal(err)
		}
	}
	return logged, reported
}

// An error that is only logged can last for weeks while starling doctor reports a healthy cluster.
func TestLoggedErrorsAreListed(t *testing.T) {
	unlisted, reported := scanServerCode(t)
	list, err := os.ReadFile(loggedErrorsFile)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.SplitSeq(string(list), "\n") {
		if line == "" || line[0] == '#' {
			continue
		}
		prefix, outcome, _ := strings.Cut(line, " => ")
		if m := outcomePattern.FindStringSubmatch(outcome); m == nil || (m[1] == "job" && !reported[m[2]]) {
			t.Errorf("%s: %q has an unknown outcome, or names a job that nothing reports", loggedErrorsFile, line)
		}
		before := len(unlisted)
		if unlisted = slices.DeleteFunc(unlisted, func(m string) bool { return strings.HasPrefix(m, prefix) }); len(unlisted) == before {
			t.Errorf("%s: nothing logs %q: remove the line", loggedErrorsFile, prefix)
		}
	}
	for _, m := range unlisted {
		t.Errorf("%.100s: add it to %s, and report it to package background if it can last", m, loggedErrorsFile)
	}
	jobs, err := os.ReadFile("../../diagnostics/background/jobs.go")
	_, all, _ := strings.Cut(string(jobs), "var Jobs =")
	for name := range reported {
		if !regexp.MustCompile(`\b` + name + `,`).MatchString(all) {
			t.Errorf("background.Jobs lacks %s (%v)", name, err)
		}
	}
}
