// Package cli implements the starling program. It defines the top-level commands, parses the command line with kong, runs
// the chosen command and turns its error into an exit code. The commands themselves are in subpackages:
//
//   - datacmd reads and writes data.
//   - exportcmd exports buckets and imports such exports.
//   - admincmd inspects and operates a cluster.
//   - backupcmd makes and restores backups, and copies buckets.
//   - servecmd runs a node.
//   - labcmd starts local clusters for development, benchmarks and fault injection.
//   - base holds the parts that all of them share.
//
// The exported fields of a command's struct are its flags and arguments, so renaming a field renames a flag. Scripts depend on
// the commands, flags, environment variables, JSON output and exit codes, so a change to those needs an upgrade step in
// CHANGELOG.md. Tables and messages are for people and may change.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"reflect"
	"runtime"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	"go.uber.org/zap"
	"golang.org/x/term"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/admincmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/backupcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/datacmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/exportcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/labcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/linkcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/node"
)

// commandLine is the grammar of the program. Kong derives the commands, the flags and the help from its
// fields.
type commandLine struct {
	Dev   labcmd.DevCmd     `cmd:"" group:"run" help:"Run a development cluster on this machine."`
	Tour  labcmd.TourCmd    `cmd:"" group:"run" help:"Show gossip, quorums, repair and more, in nine experiments."`
	Serve servecmd.ServeCmd `cmd:"" group:"run" help:"Run a node."`

	Bench labcmd.BenchCmd `cmd:"" group:"lab" help:"Run benchmarks."`
	Chaos labcmd.ChaosCmd `cmd:"" group:"lab" help:"Inject faults under load and check the guarantees."`

	Put     datacmd.PutCmd      `cmd:"" group:"data" help:"Store a value."`
	Get     datacmd.GetCmd      `cmd:"" group:"data" help:"Print a value."`
	Patch   datacmd.PatchCmd    `cmd:"" group:"data" help:"Change fields of a JSON document."`
	Delete  datacmd.DeleteCmd   `cmd:"" group:"data" help:"Delete a key."`
	List    datacmd.ListCmd     `cmd:"" group:"data" help:"List the keys in a bucket."`
	Batch   datacmd.BatchCmd    `cmd:"" group:"data" help:"Send several reads or writes together, or atomically."`
	Watch   datacmd.WatchCmd    `cmd:"" group:"data" help:"Print changes to keys, or run a command for each."`
	Expire  datacmd.ExpireCmd   `cmd:"" group:"data" help:"Set or show a key's expiry."`
	Counter datacmd.CounterCmd  `cmd:"" group:"data" help:"Increment or read a counter."`
	Set     datacmd.SetCmd      `cmd:"" group:"data" help:"Change or list a set."`
	Hash    datacmd.HashCmd     `cmd:"" group:"data" help:"Change or list a hash (fields with values)."`
	ZSet    datacmd.ZSetCmd     `cmd:"" group:"data" name:"zset" help:"Change or list a sorted set (items with scores)."`
	Bucket  datacmd.BucketCmd   `cmd:"" group:"data" help:"Manage buckets and their settings."`
	Index   datacmd.IndexCmd    `cmd:"" group:"data" help:"Manage secondary indexes on JSON fields."`
	Export  exportcmd.ExportCmd `cmd:"" group:"data" help:"Write a bucket as JSON Lines."`
	Import  datacmd.ImportCmd   `cmd:"" group:"data" help:"Import CSV, JSON, an export, a directory or a Redis database."`
	Verify  datacmd.VerifyCmd   `cmd:"" group:"data" help:"Check an imported directory through every node."`

	Status     admincmd.StatusCmd     `cmd:"" group:"admin" help:"Show the nodes, or the replicas of a key."`
	Doctor     admincmd.DoctorCmd     `cmd:"" group:"admin" help:"Diagnose problems and suggest remedies."`
	Console    admincmd.ConsoleCmd    `cmd:"" group:"admin" help:"Open the web console."`
	Cluster    admincmd.ClusterCmd    `cmd:"" group:"admin" help:"Add, remove or replace nodes."`
	Link       linkcmd.LinkCmd        `cmd:"" group:"admin" help:"Replicate buckets between clusters."`
	Repair     admincmd.RepairCmd     `cmd:"" group:"admin" help:"Compare and repair replicas now."`
	RepairLog  admincmd.RepairLogCmd  `cmd:"" group:"admin" name:"repair-log" help:"List recent repairs of replicas."`
	Compact    admincmd.CompactCmd    `cmd:"" group:"admin" help:"Free the disk space of deleted data now."`
	Quarantine admincmd.QuarantineCmd `cmd:"" group:"admin" help:"Review records from a rolled-back disk."`
	Backup     backupcmd.BackupCmd    `cmd:"" group:"admin" help:"Create, restore and manage backups."`
	Standby    admincmd.StandbyCmd    `cmd:"" group:"admin" help:"Watch or promote a standby cluster."`
	Slowlog    admincmd.SlowLogCmd    `cmd:"" group:"admin" help:"List recent slow requests."`
	Hotkeys    admincmd.HotKeysCmd    `cmd:"" group:"admin" help:"List the busiest keys."`
	LogLevel   admincmd.LogLevelCmd   `cmd:"" group:"admin" name:"log-level" help:"Show or change the log level of running nodes."`
	Whatif     admincmd.WhatIfCmd     `cmd:"" group:"admin" help:"Estimate stale reads and latency for other quorums."`

	Access admincmd.AccessCmd `cmd:"" group:"security" help:"Turn authentication on (close) or off (open)."`
	Token  admincmd.TokenCmd  `cmd:"" group:"security" help:"Create, list and revoke access tokens."`
	CA     admincmd.CACmd     `cmd:"" group:"security" name:"ca" help:"Print the cluster's CA certificate."`
	Secret admincmd.SecretCmd `cmd:"" group:"security" help:"Show the progress of a secret rotation."`

	Completion completionCmd `cmd:"" group:"other" help:"Print a completion script for bash, zsh or fish."`
	Version    versionCmd    `cmd:"" group:"other" help:"Print the version."`
	HelpCmd    helpCmd       `cmd:"" group:"other" name:"help" help:"Show the help for a command."`

	Release versionFlag `name:"version" help:"Print the version."`
}

const description = "Starling is a leaderless, replicated key-value store."

// Help returns the long description that --help prints for the command.
func (*commandLine) Help() string {
	return `To try it, start a cluster on this machine, then use it from another terminal:
  starling dev
  starling put carts/ann milk
  starling get carts/ann

To run a benchmark, or a test that kills nodes, each on a cluster of its own:
  starling bench --own 3
  starling chaos --faults kill --duration 1m

Exit codes:
` + base.ExitCodesHelp
}

// Main runs the command in os.Args and exits the process.
func Main(startExport base.StartExportFunc) {
	os.Exit(run(base.SignalContext(), &base.Env{
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
		IsTerminal: term.IsTerminal(int(os.Stderr.Fd())), IsOutputTerminal: term.IsTerminal(int(os.Stdout.Fd())),
		Now: time.Now, Getenv: os.Getenv, StartExport: startExport,
		StartNode: func(ctx context.Context, cfg node.Config, log *zap.Logger) (base.RunningNode, error) {
			return node.Start(ctx, cfg, log)
		},
	}, os.Args[1:]))
}

// run executes the command in args and returns the exit code.
func run(ctx context.Context, env *base.Env, args []string) (code int) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case base.EarlyExit:
			code = int(p)
		default:
			panic(p)
		}
	}()
	if line := typedLine(env.Getenv); line != "" {
		for _, word := range completeLine(newParser(ctx, env, new(commandLine)).Model.Node, line) {
			base.Printf(env.Stdout, "%s\n", word)
		}
		return 0
	}
	command, err := newParser(ctx, env, new(commandLine), omitOtherCommands(args)).Parse(escapeNegativeNumbers(args))
	if err == nil {
		err = checkFlags(command, env.Stderr)
	}
	if err == nil {
		err = command.Run()
	}
	if printUsageIfCommandMissing(err) {
		return base.ExitUsage
	}
	if err != nil {
		base.Printf(env.Stderr, "starling: %s\n", strings.TrimSpace(explainUnknownCommand(err).Error()))
	}
	return base.ExitCode(err)
}

// omitOtherCommands returns an option that leaves all commands out of the parser except the one that args
// begins with. Building the whole parser takes longer than most commands do. It omits nothing for help and
// serve, which look at the other commands, or if args names no command.
func omitOtherCommands(args []string) kong.Option {
	var others []string
	found := false
	for field := range reflect.TypeFor[commandLine]().Fields() {
		if _, isCommand := field.Tag.Lookup("cmd"); !isCommand {
			continue
		}
		if len(args) > 0 && args[0] == cmp.Or(field.Tag.Get("name"), strings.ToLower(field.Name)) {
			found = true
		} else {
			others = append(others, field.Name)
		}
	}
	if !found || args[0] == "help" || args[0] == servecmd.CommandName {
		return kong.IgnoreFields()
	}
	return kong.IgnoreFields(`^commandLine\.(` + strings.Join(others, "|") + `)$`)
}

// newParser returns a parser that stores a command line in c.
func newParser(ctx context.Context, env *base.Env, c *commandLine, options ...kong.Option) *kong.Kong {
	var parseServe servecmd.ParseFunc = func(args []string) (*servecmd.ServeCmd, error) {
		var all commandLine
		_, err := newParser(ctx, env, &all).Parse(args)
		return &all.Serve, err
	}
	for kind := reflect.Int; kind <= reflect.Uint64; kind++ {
		options = append(options, kong.KindMapper(kind, kong.MapperFunc(base.DecodeInteger)))
	}
	k, err := kong.New(c, append(options,
		kong.Name("starling"), kong.Description(description), servecmd.FlagDefaults(), commandGroups, flagGroups,
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, NoExpandSubcommands: true, WrapUpperBound: 100}),
		kong.ValueFormatter(describeValue), kong.PostBuild(arrangeHelp),
		kong.TypeMapper(reflect.TypeFor[time.Duration](), kong.MapperFunc(base.DecodeDuration)),
		kong.NamedMapper("path", kong.MapperFunc(base.DecodePath)),
		kong.PostBuild(servecmd.PrepareFlags), kong.Writers(env.Stdout, env.Stderr), kong.Exit(func(code int) { panic(base.EarlyExit(code)) }),
		kong.Bind(env, parseServe, base.ReadNodeFunc(parseServe.ReadNode)), kong.BindTo(ctx, (*context.Context)(nil)))...)
	if err != nil {
		panic(err)
	}
	return k
}

// printUsageIfCommandMissing prints a command's help if err says that its subcommand is missing, and reports
// whether it did.
func printUsageIfCommandMissing(err error) bool {
	e, ok := errors.AsType[*kong.ParseError](err)
	return ok && strings.HasPrefix(err.Error(), "expected one of") && e.Context.PrintUsage(false) == nil
}

// explainUnknownCommand adds advice to a parser error about an unknown command or subcommand. It returns
// other errors unchanged.
func explainUnknownCommand(err error) error {
	e, ok := errors.AsType[*kong.ParseError](err)
	if !ok || !strings.HasPrefix(err.Error(), "unexpected argument") {
		return err
	}
	if len(e.Context.Path) < 2 {
		// Users of other Dynamo-style stores try this name. The parser goes by spelling, and would suggest "link".
		if len(e.Context.Args) > 0 && e.Context.Args[0] == "ring" {
			return base.Usagef("there is no command ring: starling status shows the nodes and their shares of the ring")
		}
		return err
	}
	at := e.Context.Path[len(e.Context.Path)-1].Command
	if at == nil || len(at.Children) == 0 {
		return err
	}
	names := make([]string, len(at.Children))
	for i, c := range at.Children {
		names[i] = c.Name
	}
	return fmt.Errorf("%w: the subcommands of %s are %s", err, at.FullPath(), strings.Join(names, ", "))
}

// escapeNegativeNumbers rewrites args so that the parser does not mistake negative numbers for flags. It
// handles a number after --from or --to, and a number that is the last positional argument, even if flags
// follow it.
func escapeNegativeNumbers(args []string) []string {
	out := make([]string, 0, len(args)+1)
	for i, arg := range args {
		last := ""
		if i > 0 {
			last = args[i-1]
		}
		negative := len(arg) > 1 && arg[0] == '-' && strings.ContainsRune(".0123456789", rune(arg[1]))
		switch {
		case arg == "--":
			return append(out, args[i:]...)
		case negative && (last == "--from" || last == "--to"):
			out[len(out)-1] += "=" + arg
		case negative && !strings.HasPrefix(last, "-") && areAllFlags(args[i+1:]):
			return append(append(out, escapeNegativeNumbers(args[i+1:])...), "--", arg)
		default:
			out = append(out, arg)
		}
	}
	return out
}

// areAllFlags reports whether args consists only of flags, each with at most one value.
func areAllFlags(args []string) bool {
	free := false // whether the previous argument is a flag that may take a value
	for _, arg := range args {
		flag := strings.HasPrefix(arg, "-")
		if arg == "--" || !flag && !free {
			return false
		}
		free = flag && !strings.Contains(arg, "=")
	}
	return true
}

type versionCmd struct{}

// Run prints the version.
func (*versionCmd) Run(env *base.Env) error {
	base.Printf(env.Stdout, "starling %s, %s, %s/%s\n", node.Version(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
	return nil
}

// versionFlag is the global --version flag, which acts like the version command.
type versionFlag bool

// BeforeReset is a kong hook that prints the version and exits before the other arguments are validated.
func (versionFlag) BeforeReset(app *kong.Kong, env *base.Env) error {
	if err := new(versionCmd).Run(env); err != nil {
		return err
	}
	app.Exit(0)
	return nil
}
