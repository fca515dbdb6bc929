package cli

import "github.com/starling-kv/starling/internal/cli/base"

type completionCmd struct {
	Shell string `arg:"" enum:"bash,zsh,fish" help:"bash, zsh or fish."`
}

// Help is the detail below the flags.
func (*completionCmd) Help() string {
	return `It prints what the shell has to run. To have that done at each start of the shell:
  echo 'source <(starling completion bash)' >> ~/.bashrc
  echo 'source <(starling completion zsh)' >> ~/.zshrc
  starling completion fish > ~/.config/fish/completions/starling.fish`
}

// completions have each shell run starling with the line typed so far in COMP_LINE, and
// complete names of files where starling proposes nothing.
//
//nolint:dupword // the words of shells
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

// Run prints the commands for the shell.
func (c *completionCmd) Run(env *base.Env) error { //nolint:unparam // as all commands
	base.Printf(env.Stdout, "%s", completions[c.Shell])
	return nil
}
