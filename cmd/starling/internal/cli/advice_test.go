package cli

import (
	"errors"
	"fmt"
	"go/scanner"
	"go/token"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/docstest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// projectTexts returns the texts that operators read, by file: documentation, deployment files, the console,
// and the string literals of all Go code except tests.
func projectTexts(t *testing.T) map[string][]string {
	t.Helper()
	texts := make(map[string][]string)
	err := docstest.WalkProject("../../../..", func(path string) error {
		kind := filepath.Ext(path)
		if strings.HasSuffix(path, "_test.go") || strings.Contains(path, "sync/testdata/") || // stored replicas begin with "starling"
			!slices.Contains([]string{".go", ".md", ".js", ".txt", ".yml", ".yaml", ".service"}, kind) {
			return nil
		}
		content, err := os.ReadFile(path)
		if kind == ".go" {
			texts[path] = stringLiterals(content)
		} else {
			texts[path] = []string{string(content)}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return texts
}

// stringLiterals returns the string literals in Go source. Literals that are concatenated with + are joined.
func stringLiterals(source []byte) (all []string) {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile("", -1, len(source)), source, nil, 0)
	for joined := false; ; {
		switch _, kind, literal := s.Scan(); {
		case kind == token.EOF:
			return all
		case kind == token.STRING:
			text, _ := strconv.Unquote(literal)
			if !joined {
				all = append(all, "")
			}
			all[len(all)-1] += text
			joined = true
		case kind != token.ADD:
			joined = false
		}
	}
}

var (
	// mention matches a starling command in text, from the program's name to the end of the line, clause or
	// code span.
	mention = regexp.MustCompile("(?m)(^\\s+(?:\\$ )?|`|cmd/|[ (']|^)starling ([a-z][^\n`;|&<>#()]*?)(?:[.,:] |[.:]?$|[`;|&<>#()]|  )")
	word    = regexp.MustCompile(`(?:[^\s'"]|'[^']*'|"[^"]*")+`)
	// synopsis matches a heading of the command reference and the usage line below it, which has placeholders.
	synopsis = regexp.MustCompile(`(?m)^#+ starling .*\n\n    starling .*`)
)

// checkExample returns an error if the parser rejects an example command that stands on a line of its own.
func checkExample(parser *kong.Kong, words []string) error {
	traced, err := kong.Trace(parser, escapeNegativeNumbers(words))
	if err = errors.Join(err, traced.Error); errors.Is(err, fs.ErrNotExist) { // the example names a file that does not exist here
		return nil
	} else if err != nil {
		return err
	}
	command, given := traced.Selected(), 0
	for _, step := range traced.Path {
		if step.Positional != nil {
			given++
		}
	}
	if given < len(command.Positional) && command.Positional[given].Required {
		return fmt.Errorf("%s is missing", command.Positional[given].Name)
	}
	return nil
}

// notCommands are words that follow "starling" in the project's texts but are not subcommands. They occur in
// labels for key derivation, in tables of measurements, and in arguments of other programs.
var notCommands = []string{
	"admin", "certificate", "command", "commands", "context", "deploy/chart", "derived", "gossip", "node", "sealing", "starling", "sync",
}

// checkMention checks a command that appears within a sentence. The end of such a command is unknown, so only
// the names of commands and flags are checked.
func checkMention(parser *kong.Kong, words []string) error {
	command, rest := parser.Model.Node, words
	for len(rest) > 0 {
		i := slices.IndexFunc(command.Children, func(c *kong.Node) bool { return c.Name == rest[0] })
		if i < 0 {
			break
		}
		command, rest = command.Children[i], rest[1:]
	}
	if command == parser.Model.Node {
		return errors.New("no such command")
	}
	if command.DefaultCmd != nil {
		command = command.DefaultCmd
	}
	flags := slices.Concat(command.AllFlags(false)...)
	for i, w := range rest {
		name, isFlag := strings.CutPrefix(w, "--")
		name, _, hasValue := strings.Cut(name, "=")
		if !isFlag || name == "" {
			continue
		}
		at := slices.IndexFunc(flags, func(f *kong.Flag) bool { return f.Name == name || "no-"+f.Name == name })
		switch {
		case at < 0:
			return fmt.Errorf("%s has no flag --%s", command.Path(), name)
		case !flags[at].IsBool() && !hasValue && i+1 < len(rest) && strings.HasPrefix(rest[i+1], "--"):
			return fmt.Errorf("--%s needs a value", name)
		}
	}
	return nil
}

func quietParser(t *testing.T, c *commandLine) *kong.Kong {
	t.Helper()
	return newParser(t.Context(), &base.Env{Stdout: io.Discard, Stderr: io.Discard, Getenv: func(string) string { return "" }}, c)
}

func TestSuggestedCommandsParse(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	parser, checked := quietParser(t, new(commandLine)), 0
	for path, texts := range projectTexts(t) {
		for _, text := range texts {
			for _, m := range mention.FindAllStringSubmatch(synopsis.ReplaceAllString(text, ""), -1) {
				words := word.FindAllString(strings.TrimRight(m[2], `."`), -1)
				for i := range words {
					words[i] = strings.Trim(words[i], `'"`)
				}
				check := checkMention
				if strings.Contains(m[1], "  ") && !strings.Contains(m[2], "%") {
					check = checkExample
				} else if slices.Contains(notCommands, words[0]) {
					continue
				}
				if err := check(parser, words); err != nil {
					t.Errorf("%s: starling %s: %v", path, m[2], err)
				}
				checked++
			}
		}
	}
	if checked < 200 {
		t.Errorf("found only %d commands", checked)
	}
	for _, wrong := range []string{"clutser", "cluster remove n1 --force", "status --key --replicas"} {
		if checkMention(parser, strings.Fields(wrong)) == nil || checkExample(parser, strings.Fields(wrong)) == nil {
			t.Errorf("starling %s passes the check", wrong)
		}
	}
}

// Without a terminal, a command that needs confirmation suggests flags to add. The parser must accept those
// flags.
func TestSuggestedFlagsAreAccepted(t *testing.T) {
	t.Parallel()
	for _, command := range []string{
		"cluster join n4", "cluster leave n4", "cluster set n4 --weight=2", "cluster remove n2 n3", "cluster replace n2 n6",
		"quarantine discard --all",
	} {
		refusal := starling(t, "", strings.Fields(command)...).err
		flags := regexp.MustCompile(`--[a-z-]+`).FindAllString(refusal, -1)
		if !slices.Contains(flags, "--yes") {
			t.Errorf("starling %s: %s", command, refusal)
		}
		for _, flag := range flags {
			if _, err := quietParser(t, new(commandLine)).Parse(append(strings.Fields(command), flag)); err != nil {
				t.Errorf("starling %s %s: %v", command, flag, err)
			}
		}
	}
	// These commands suggest the flags only while a change is in progress; see TestConfirmPlanWithoutTerminal.
	for _, command := range []string{"cancel", "pause", "resume"} {
		if _, err := quietParser(t, new(commandLine)).Parse([]string{"cluster", command, "--yes", "--dry-run"}); err != nil {
			t.Errorf("starling cluster %s: %v", command, err)
		}
	}
}

func TestRemoveConfirmation(t *testing.T) {
	newFakeCluster(t, 1)
	for args, refusal := range map[string]string{
		"n2 n3": "no terminal", "n2 --yes=n3": "other nodes", "n2 --yes n3": "other nodes", "n2 --yes=": "other nodes",
		"n2 n3 --yes": "", "n2 n3 --yes --wait": "", "n2 n3 --yes=n3,n2": "", "n2 n3 --yes n2 --yes n3": "", "--yes n2,n3 n2 n3": "",
	} {
		r := starling(t, "", strings.Fields("cluster remove "+args)...)
		refused := strings.Contains(r.err, "--yes") || strings.Contains(r.err, "expected")
		if refused != (refusal != "") || !strings.Contains(r.err, refusal) {
			t.Errorf("cluster remove %s: %s", args, r.err)
		}
	}
}

// A command that is suggested for a key must reach that key when it is pasted into a shell.
func TestSuggestedCommandsQuoteKeys(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip("bash is not installed")
	}
	newFakeCluster(t, 1)
	suggestion := regexp.MustCompile(`(?s)starling (get .*) shows them|starling (put .*) replaces all`)
	for _, key := range []string{
		"b/plain", "b/my key;echo x", `b/it's "$HOME" \ * {a,b} !1`, "b/line\nbreak\x1b[0m", "b/\xff1", "b/Zoë", "-b/k", "b/KIND",
	} {
		starling(t, "", "put", "--blind", "--", key, "1")
		for _, r := range []result{starling(t, "", "put", "--blind", "--", key, "2"), starling(t, "", "get", "--", key)} {
			m := suggestion.FindStringSubmatch(r.err)
			if m == nil {
				t.Fatalf("%q: no suggestion in %q", key, r.err)
			}
			out, err := exec.CommandContext(t.Context(), "bash", "-c", `printf '%s\0' `+m[1]+m[2]).Output()
			var parsed commandLine
			if err == nil {
				_, err = quietParser(t, &parsed).Parse(strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00"))
			}
			got := kv.Key(parsed.Get.Key)
			if m[1] == "" {
				got = kv.Key(parsed.Put.Key)
			}
			if err != nil || got.Bucket+"/"+got.Name != key || strings.ContainsAny(m[0], "\n\x1b") {
				t.Errorf("%q: the suggestion %q names %v: %v", key, m[0], got, err)
			}
		}
	}
}

func TestRemediesRunForLeadingDash(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "from/k", "v")
	list := c.saveExport(`{"key":"l","type":"list","list":{"elements":["a"]}}`)
	for _, failing := range [][]string{{"bucket", "copy", "--", "from", "-copy"}, {"import", list, "--bucket=-jobs"}} {
		failing = slices.Insert(failing, 2, "--endpoint="+c.configs[0].Listen)
		refusal := starling(t, "", failing...).err
		remedy := regexp.MustCompile(`starling (bucket set [^(\n]*)`).FindStringSubmatch(refusal)
		if remedy == nil {
			t.Fatalf("%v: no remedy in %q", failing, refusal)
		}
		expectOutcome(t, starling(t, "", slices.Insert(strings.Fields(remedy[1]), 2, failing[2])...), 0, "")
		expectOutcome(t, starling(t, "", failing...), 0, "")
	}
}

// A name that is put into a suggested command without [shell.Command] may need quotes, or be taken for a flag.
func TestSuggestedCommandsUseShellPackage(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	interpolated := regexp.MustCompile(`(shell\.Command\(")?starling (bucket|cluster|link|token|index) [a-z-]+ (%|" ?\+)`)
	err := docstest.WalkProject("../../../..", func(path string) error {
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "/chaos/") {
			return nil
		}
		source, err := os.ReadFile(path)
		for _, m := range interpolated.FindAllSubmatch(source, -1) {
			if m[1] == nil {
				t.Errorf("%s: %s: use shell.Command", path, m[0])
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
