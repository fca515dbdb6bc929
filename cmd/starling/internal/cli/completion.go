package cli

import (
	"slices"
	"strconv"
	"strings"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

type completionCmd struct {
	Shell string `arg:"" enum:"bash,zsh,fish" help:"bash, zsh or fish."`
}

// Help returns the long description that --help prints for the command.
func (*completionCmd) Help() string {
	return `Prints a script that sets up tab completion. To load it in every new shell:

  echo 'source <(starling completion bash)' >> ~/.bashrc
  echo 'source <(starling completion zsh)' >> ~/.zshrc
  starling completion fish > ~/.config/fish/completions/starling.fish`
}

// completions holds the setup script for each shell. A script runs starling with the line typed so far in
// COMP_LINE, and falls back to file names if starling prints no candidates.
//
//nolint:dupword // shell syntax
var completions = map[string]string{
	"bash": `complete -o default -o bashdefault -C starling starling
`,
	"zsh": `autoload -Uz compinit bashcompinit
(( $+functions[compdef] )) || compinit
bashcompinit
complete -o default -o bashdefault -C starling starling
`,
	"fish": `function __starling_complete
    set -lx COMP_LINE (commandline -cp)
    test -z (commandline -ct); and set COMP_LINE "$COMP_LINE "
    set -l found (starling)
    if test -n "$found"
        printf '%s\n' $found
    else
        __fish_complete_path (commandline -ct)
    end
end
complete -c starling -f -a '(__starling_complete)'
`,
}

// Run prints the completion script for the shell.
func (c *completionCmd) Run(env *base.Env) error {
	base.Printf(env.Stdout, "%s", completions[c.Shell])
	return nil
}

// typedLine returns the command line that the user has typed, up to the cursor. A shell provides that line
// when it runs this program for tab completion. In a normal run, typedLine returns "".
func typedLine(getenv func(string) string) string {
	line := getenv("COMP_LINE")
	if cursor, err := strconv.Atoi(getenv("COMP_POINT")); err == nil && 0 <= cursor && cursor < len(line) {
		return line[:cursor]
	}
	return line
}

// completeLine returns the commands, flags or enumerated values that can complete the last word of line.
func completeLine(command *kong.Node, line string) []string {
	// Shells treat "=" as a word break. The appended "_" makes Fields keep the last word even if nothing of
	// it has been typed yet.
	words := strings.Fields(strings.ReplaceAll(line, "=", " ") + "_")
	if len(words) < 2 {
		return nil
	}
	typed := strings.TrimSuffix(words[len(words)-1], "_")
	var pending *kong.Flag // the flag whose value is the next word
	for _, word := range words[1 : len(words)-1] {
		if i := slices.IndexFunc(command.Children, func(c *kong.Node) bool { return c.Name == word }); i >= 0 && pending == nil {
			command = command.Children[i]
		}
		pending = nil
		for _, f := range slices.Concat(command.AllFlags(true)...) {
			if !f.IsBool() && slices.Contains(flagNames(f), word) {
				pending = f
			}
		}
	}
	all := listCandidates(command, pending, typed)
	return slices.DeleteFunc(all, func(word string) bool { return word == "" || !strings.HasPrefix(word, typed) })
}

// listCandidates returns the words that may follow a command. If pending is a flag that still needs its
// value, they are its possible values. Otherwise they are flags, arguments or subcommands.
func listCandidates(command *kong.Node, pending *kong.Flag, typed string) (all []string) {
	switch {
	case pending != nil:
		all = pending.EnumSlice()
	case strings.HasPrefix(typed, "-"):
		for _, f := range slices.Concat(command.AllFlags(true)...) {
			all = append(all, flagNames(f)...)
		}
	case len(command.Positional) > 0:
		all = command.Positional[0].EnumSlice()
	default:
		for _, c := range command.Children {
			if !c.Hidden {
				all = append(all, c.Name)
			}
		}
	}
	return all
}

func flagNames(f *kong.Flag) []string {
	if f.Short != 0 {
		return []string{"--" + f.Name, "-" + string(f.Short)}
	}
	return []string{"--" + f.Name}
}
