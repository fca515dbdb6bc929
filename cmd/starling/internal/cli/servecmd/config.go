package servecmd

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/alecthomas/kong"
	"github.com/pelletier/go-toml/v2"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// CommandName is the name of the command that runs a node.
const CommandName = "serve"

// configFlag is the flag that names a node's configuration file.
const configFlag = "config"

// listenDefaultVariable is the environment variable that replaces the default of --listen. The container
// image sets it, because it needs a default other than loopback. It cannot use STARLING_LISTEN, which would
// override the configuration file.
const listenDefaultVariable = base.EnvPrefix + "LISTEN_DEFAULT"

// FlagDefaults returns the defaults of serve flags that depend on the environment.
func FlagDefaults() kong.Vars {
	return kong.Vars{"listen": cmp.Or(os.Getenv(listenDefaultVariable), "127.0.0.1:8701")}
}

// PrepareFlags gives every visible flag of serve an environment variable, such as STARLING_DEFAULT_N for
// --default-n, and makes it refuse unexpanded variables.
func PrepareFlags(k *kong.Kong) error {
	for _, command := range k.Model.Children {
		if command.Name != CommandName {
			continue
		}
		for _, f := range command.Flags {
			if f.Name != "help" && !f.Hidden {
				f.Envs = []string{base.EnvPrefix + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))}
				f.Tag.Envs = f.Envs
				if !f.IsBool() {
					f.Mapper = refuseVariables(f.Mapper)
				}
			}
		}
	}
	return nil
}

// variableReference matches ${NAME} as in a shell, $(NAME) as in Kubernetes, and $NAME unless it is in the middle of a word.
var variableReference = regexp.MustCompile(`\$\{[^}]+\}|\$\(\w+\)|\B\$[A-Za-z_]\w*`)

// refuseVariables returns a mapper that fails if the value refers to an environment variable, and otherwise calls next.
func refuseVariables(next kong.Mapper) kong.MapperFunc {
	return func(ctx *kong.DecodeContext, target reflect.Value) error {
		if reference := variableReference.FindString(ctx.Scan.Peek().String()); reference != "" {
			return fmt.Errorf("%s is not expanded: write its value instead, or pass the whole value in %s", reference, ctx.Value.Tag.Envs[0])
		}
		return next.Decode(ctx, target)
	}
}

// ReadNode returns the client address and the secret file that starling serve would use with the given configuration file.
func (parse ParseFunc) ReadNode(path string) (base.LocalNode, error) {
	c, err := parse([]string{CommandName, "--" + configFlag + "=" + path})
	if err != nil {
		return base.LocalNode{}, err
	}
	host, port, err := net.SplitHostPort(c.Listen)
	if err != nil {
		return base.LocalNode{}, base.Usagef("%s: listen: %w", path, err)
	}
	if host == "" || net.ParseIP(host).IsUnspecified() {
		host = "127.0.0.1"
	}
	local := base.LocalNode{Endpoint: base.NodeURL(base.SchemeHTTP + net.JoinHostPort(host, port)), SecretFile: c.SecretFile}
	generated := filepath.Join(cmp.Or(c.Dir, defaultDir), secretName)
	if _, err := os.Stat(generated); err == nil && local.SecretFile == "" {
		local.SecretFile = generated
	}
	return local, nil
}

// openConfig reads a TOML file whose keys are flag names, and returns it as a source of flag values.
func openConfig(path string, flags []*kong.Flag) (fileResolver, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return fileResolver{}, fmt.Errorf("--%s: %w", configFlag, err)
	}
	if bytes.IndexByte(text, 0) >= 0 {
		return fileResolver{}, fmt.Errorf("%s is not UTF-8 text, and may be UTF-16: save it as UTF-8", path)
	}
	if !bytes.Contains(text, []byte("\n")) {
		text = bytes.ReplaceAll(text, []byte("\r"), []byte("\n")) // some editors end lines with a bare carriage return
	}
	values, err := readKeys(text, flags)
	if err != nil {
		return fileResolver{}, fmt.Errorf("%s: %w%s", path, err, describeInvisibleCharacter(text))
	}
	return fileResolver{path, values}, nil
}

// describeInvisibleCharacter returns a hint to append to an error if text contains an invisible or look-alike
// character, and "" otherwise. Editors and web pages often insert such characters.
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
			return fmt.Sprintf("; line %d has %s (%U): replace it with a plain character", line, name, r)
		}
	}
	return ""
}

// readKeys parses a configuration file. It rejects any key that is not a flag, so that a misspelled key does
// not silently leave the default in effect.
func readKeys(text []byte, flags []*kong.Flag) (map[string]any, error) {
	// Strip a byte order mark and replace invalid UTF-8. TOML allows neither, but editors add the mark or
	// save comments in a legacy encoding.
	text = bytes.ToValidUTF8(bytes.TrimPrefix(text, []byte("\uFEFF")), []byte("\uFFFD"))
	var values map[string]any
	if err := toml.Unmarshal(text, &values); err != nil {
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

// fileResolver supplies flag values from a configuration file. It gives environment variables precedence over
// the file, whereas kong would do the opposite.
type fileResolver struct {
	path   string
	values map[string]any
}

// Validate implements [kong.Resolver]. It does nothing, because readKeys has already checked the keys.
func (fileResolver) Validate(*kong.Application) error { return nil }

// Resolve returns the file's value for a flag in command-line syntax. It returns nil if the file has none or
// an environment variable overrides it.
func (r fileResolver) Resolve(_ *kong.Context, _ *kong.Path, flag *kong.Flag) (any, error) {
	value, given := r.values[flag.Name]
	// An empty variable usually comes from an unset one in a template. It must not undo a setting such as access.
	if given && hasVariable(flag) && os.Getenv(flag.Envs[0]) == "" {
		return nil, fmt.Errorf("%s is empty, but %s has a value: unset the variable, or remove the key", flag.Envs[0], r.path)
	}
	if !given || hasVariable(flag) {
		return nil, nil //nolint:nilnil // nil tells kong that the file has no value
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
	return "", fmt.Errorf("%s: %s: unsupported value: use a string, an integer, true, false or a list of strings", path, key)
}

// unknownVariable is an environment variable that has the STARLING_ prefix but that the program does not use.
type unknownVariable struct {
	name    string
	nearest string // the variable that the user probably meant; empty if none is similar
}

func (s unknownVariable) String() string {
	text := s.name + " is not a known setting"
	if s.nearest != "" {
		text += ": did you mean " + s.nearest + "?"
	}
	return text
}

// serviceLink matches the variables that Kubernetes sets in containers when a Service's name begins with
// "starling".
var serviceLink = regexp.MustCompile(`^STARLING_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$`)

// findUnknownVariables returns the unknown STARLING_ variables in a list of NAME=value entries, sorted by
// name.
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

// nearestVariable returns the known variable that name was probably meant to be, or "". A candidate is a
// prefix or an extension of name, or differs in at most a third of its letters. The candidate with the
// smallest edit distance wins.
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

// editDistance returns the Levenshtein distance: the number of letters to insert, delete or replace to turn a
// into b.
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
