package servecmd

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/alecthomas/kong"
	"github.com/pelletier/go-toml/v2"

	"github.com/starling-kv/starling/internal/cli/base"
)

// CommandName is the name of the command that runs a node.
const CommandName = "serve"

// configFlag is the flag that names a node's configuration file.
const configFlag = "config"

// listenDefaultVariable replaces the default of --listen. The container image sets it: the image needs a default
// other than loopback, and STARLING_LISTEN would override the configuration file.
const listenDefaultVariable = base.EnvPrefix + "LISTEN_DEFAULT"

// FlagDefaults returns the defaults that depend on the environment.
func FlagDefaults() kong.Vars {
	return kong.Vars{"listen": cmp.Or(os.Getenv(listenDefaultVariable), "127.0.0.1:8701")}
}

// BindVariables gives every flag of serve its variable.
func BindVariables(k *kong.Kong) error {
	for _, command := range k.Model.Children {
		if command.Name != CommandName {
			continue
		}
		for _, f := range command.Flags {
			if f.Name != "help" && !f.Hidden {
				f.Envs = []string{base.EnvPrefix + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))}
				f.Tag.Envs = f.Envs
			}
		}
	}
	return nil
}

// openConfig reads a TOML file whose keys are names of flags.
func openConfig(path string, flags []*kong.Flag) (kong.Resolver, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("--%s: %w", configFlag, err)
	}
	if bytes.IndexByte(text, 0) >= 0 {
		return nil, fmt.Errorf("%s is no UTF-8 text, but perhaps UTF-16: save it as UTF-8", path)
	}
	if !bytes.Contains(text, []byte("\n")) {
		text = bytes.ReplaceAll(text, []byte("\r"), []byte("\n")) // as some editors end lines
	}
	values, err := readKeys(text, flags)
	if err != nil {
		return nil, fmt.Errorf("%s: %s%s", path, escapeUnprintable(err.Error()), describeInvisibleCharacter(text))
	}
	return fileResolver{path, values}, nil
}

// escapeUnprintable spells out what a terminal would not show.
func escapeUnprintable(text string) string {
	var b strings.Builder
	for _, r := range text {
		if r == '\n' || unicode.IsPrint(r) {
			b.WriteRune(r)
		} else {
			fmt.Fprintf(&b, "%U", r)
		}
	}
	return b.String()
}

// describeInvisibleCharacter names the first character of a text that looks like another one, or like
// nothing: an editor or a web page put it there.
func describeInvisibleCharacter(text []byte) string {
	line := 1
	for _, r := range string(text) {
		name := ""
		switch {
		case r == '\n':
			line++
		case strings.ContainsRune(" \t\r\uFEFF", r):
		case r == '\u00A0':
			name = "a no-break space"
		case strings.ContainsRune("\u201C\u201D\u201E\u2018\u2019", r):
			name = "a typographic quote"
		case unicode.IsSpace(r), unicode.Is(unicode.Cf, r), unicode.IsControl(r):
			name = "an invisible character"
		}
		if name != "" {
			return fmt.Sprintf("; line %d has %s (%U): type a plain one", line, name, r)
		}
	}
	return ""
}

// readKeys returns the values of a file. It refuses what is no flag: a misspelt key must
// not pass for a default.
func readKeys(text []byte, flags []*kong.Flag) (map[string]any, error) {
	var values map[string]any
	if err := toml.Unmarshal(bytes.TrimPrefix(text, []byte("\uFEFF")), &values); err != nil { // some editors write a byte order mark
		if syntax, ok := errors.AsType[*toml.DecodeError](err); ok {
			line, column := syntax.Position()
			err = fmt.Errorf("line %d, column %d: %w", line, column, err)
		}
		return nil, err
	}
	known := map[string]bool{}
	for _, f := range flags {
		if f.Name != "help" && f.Name != configFlag && !f.Hidden {
			known[f.Name] = true
		}
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		if !known[key] {
			return nil, fmt.Errorf("unknown key %q: use %s", key, strings.Join(slices.Sorted(maps.Keys(known)), ", "))
		}
	}
	return values, nil
}

// fileResolver is a file that ranks after variables, which kong by itself would
// rank after files.
type fileResolver struct {
	path   string
	values map[string]any
}

// Validate implements [kong.Resolver]: the keys were checked.
func (fileResolver) Validate(*kong.Application) error { return nil }

// Resolve returns the value of a flag as text, as it would stand on a command
// line, or nil.
func (r fileResolver) Resolve(_ *kong.Context, _ *kong.Path, flag *kong.Flag) (any, error) {
	for _, name := range flag.Envs {
		if _, ok := os.LookupEnv(name); ok {
			return nil, nil //nolint:nilnil // kong's way to say that there is nothing
		}
	}
	value, given := r.values[flag.Name]
	if !given {
		return nil, nil //nolint:nilnil // as above
	}
	return toFlagValue(r.path, flag.Name, value)
}

func toFlagValue(path, key string, value any) (string, error) {
	switch v := value.(type) {
	case string:
		return v, nil
	case bool, int64:
		return fmt.Sprint(v), nil
	case []any:
		items := make([]string, len(v))
		for i, item := range v {
			text, err := toFlagValue(path, key, item)
			if err != nil {
				return "", err
			}
			items[i] = text
		}
		return strings.Join(items, ","), nil
	}
	return "", fmt.Errorf("%s: %s: write a text, a whole number, true, false or a list of texts", path, key)
}

// unknownVariable is a variable that begins as those of this program do, and is
// none of them.
type unknownVariable struct {
	name    string
	nearest string // which it may have been meant to be; empty: none is near
}

func (s unknownVariable) String() string {
	text := s.name + " is no setting of this program"
	if s.nearest != "" {
		text += ": did you mean " + s.nearest + "?"
	}
	return text
}

// serviceLink matches the variables that Kubernetes gives to containers beside a
// service that is named after this program.
var serviceLink = regexp.MustCompile(`^STARLING_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$`)

// findUnknownVariables finds the strays of an environment of NAME=value, by name.
func findUnknownVariables(app *kong.Application, environment []string) []unknownVariable {
	known := map[string]bool{base.SecretVariable: true, base.TokenVariable: true, listenDefaultVariable: true}
	_ = kong.Visit(app, func(node kong.Visitable, next kong.Next) error {
		if f, ok := node.(*kong.Flag); ok {
			for _, name := range f.Envs {
				known[name] = true
			}
		}
		return next(nil)
	})
	var unknown []unknownVariable
	for _, assignment := range environment {
		name, _, _ := strings.Cut(assignment, "=")
		if strings.HasPrefix(name, base.EnvPrefix) && !known[name] && !serviceLink.MatchString(name) {
			unknown = append(unknown, unknownVariable{name, nearestVariable(name, slices.Sorted(maps.Keys(known)))})
		}
	}
	slices.SortFunc(unknown, func(a, b unknownVariable) int { return strings.Compare(a.name, b.name) })
	return unknown
}

// nearestVariable returns the variable that name was probably meant to be: of those that
// begin as it does, or differ from it in one letter of three at most, the one that
// takes the fewest changes.
func nearestVariable(name string, known []string) string {
	word := func(name string) string { return strings.ReplaceAll(strings.TrimPrefix(name, base.EnvPrefix), "_", "") }
	typed, found, best := word(name), "", 0
	for _, k := range known {
		meant := word(k)
		d := editDistance(typed, meant)
		begins := min(len(typed), len(meant)) > 2 && (strings.HasPrefix(typed, meant) || strings.HasPrefix(meant, typed))
		if (begins || 3*d <= len(typed)) && (found == "" || d < best) {
			found, best = k, d
		}
	}
	return found
}

// editDistance counts the letters to add, remove or replace to make b of a
// (Levenshtein's distance).
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			replaced := diagonal
			if a[i] != b[j] {
				replaced++
			}
			diagonal = row[j+1]
			row[j+1] = min(replaced, row[j]+1, diagonal+1)
		}
	}
	return row[len(b)]
}
