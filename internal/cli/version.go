package cli

import (
	"runtime"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/node"
)

type versionCmd struct{}

// Run prints the version.
func (*versionCmd) Run(env *Env) error {
	Printf(env.Stdout, "starling %s, %s, %s/%s\n", node.Version(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
	return nil
}

// versionFlag does as the command does, wherever it stands.
type versionFlag bool

// BeforeReset prints the version before anything else is judged.
func (versionFlag) BeforeReset(app *kong.Kong, env *Env) error {
	if err := new(versionCmd).Run(env); err != nil {
		return err
	}
	app.Exit(0)
	return nil
}
