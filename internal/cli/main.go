// Package cli implements the starling command.
package cli

import (
	"context"
	"errors"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	kongcompletion "github.com/jotaen/kong-completion"
	"go.uber.org/zap"
	"golang.org/x/term"

	"github.com/starling-kv/starling/node"
)

// commandLine is the command line.
type commandLine struct {
	Dev        DevCmd        `cmd:"" help:"Run a cluster on this machine, for development."`
	Serve      ServeCmd      `cmd:"" help:"Run one node."`
	Put        PutCmd        `cmd:"" help:"Store a value."`
	Get        GetCmd        `cmd:"" help:"Print a value."`
	Delete     DeleteCmd     `cmd:"" help:"Delete a key."`
	Counter    CounterCmd    `cmd:"" help:"Add to a number, or print it."`
	Set        SetCmd        `cmd:"" help:"Change or list a set."`
	Hash       HashCmd       `cmd:"" help:"Change or list a hash: fields with values."`
	ZSet       ZSetCmd       `cmd:"" name:"zset" help:"Change or list a sorted set: items with scores."`
	Expire     ExpireCmd     `cmd:"" help:"Let a key end, with all that stands under it."`
	Bucket     BucketCmd     `cmd:"" help:"Show and set what buckets have by default, and their limits."`
	List       ListCmd       `cmd:"" help:"List the keys of a bucket."`
	Watch      WatchCmd      `cmd:"" help:"Print keys as they change, or run a command for each."`
	Status     StatusCmd     `cmd:"" help:"Show the cluster, or where a key lives."`
	Doctor     DoctorCmd     `cmd:"" help:"Say what is wrong with the cluster, and what to do about it."`
	Whatif     WhatIfCmd     `cmd:"" help:"Show how stale reads are, and would be with another r or w."`
	Console    ConsoleCmd    `cmd:"" help:"Show the cluster in a browser."`
	Cluster    ClusterCmd    `cmd:"" help:"Change the cluster while it serves: join, leave, remove, replace."`
	Repair     RepairCmd     `cmd:"" help:"Compare replicas now, and make them equal."`
	Quarantine QuarantineCmd `cmd:"" help:"List, restore or discard what a disk that was set back held."`
	Backup     BackupCmd     `cmd:"" help:"Back up the cluster, restore it, look after backups."`
	Import     ImportCmd     `cmd:"" help:"Store the files of a directory."`
	Verify     VerifyCmd     `cmd:"" help:"Compare the files of a directory with what every node returns."`
	Bench      BenchCmd      `cmd:"" help:"Measure the cluster under load, alone or beside others."`
	Chaos      ChaosCmd      `cmd:"" help:"Inject faults into a cluster under load, and check its promises."`
	Secret     SecretCmd     `cmd:"" help:"Show how far the cluster's secret is replaced."`
	CA         CACmd         `cmd:"" name:"ca" help:"Print what clients trust the nodes by who use HTTPS."`
	Token      TokenCmd      `cmd:"" help:"Make, list and revoke access tokens."`
	Access     AccessCmd     `cmd:"" help:"Close the cluster to who has no access token, or open it."`
	Completion completionCmd `cmd:"" help:"Have bash, zsh or fish complete commands and flags."`
	Version    versionCmd    `cmd:"" help:"Say which version this is."`
	HelpCmd    helpCmd       `cmd:"" name:"help" help:"Show the help for a command."`

	Release versionFlag `name:"version" help:"Say which version this is."`
}

const description = "Starling, a key-value cluster without a leader."

// Help is the detail below the commands.
func (*commandLine) Help() string {
	return `Begin with a cluster on this machine, and use it from another terminal:
  starling dev
  starling put carts/ann milk
  starling get carts/ann

Exit codes:
` + ExitCodesHelp
}

// Main runs the command in os.Args and exits the process.
func Main() {
	os.Exit(run(SignalContext(), &Env{
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
		IsTerminal: term.IsTerminal(int(os.Stderr.Fd())),
		Now:        time.Now, Getenv: os.Getenv,
		StartNode: func(ctx context.Context, cfg node.Config, log *zap.Logger) (RunningNode, error) {
			return node.Start(ctx, cfg, log)
		},
	}, os.Args[1:]))
}

// run carries out the command in args and returns the exit code.
func run(ctx context.Context, env *Env, args []string) (code int) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case EarlyExit:
			code = int(p)
		default:
			panic(p)
		}
	}()
	k := newParser(ctx, env, new(commandLine))
	kongcompletion.Register(k) // answers a shell that asks, and exits
	command, err := k.Parse(escapeNegativeNumbers(args))
	if err == nil {
		err = command.Run()
	}
	if printUsageIfCommandMissing(err) {
		return ExitUsage
	}
	if err != nil {
		Printf(env.Stderr, "starling: %s\n", strings.TrimSpace(addCommandList(err).Error()))
	}
	return ExitCode(err)
}

// newParser returns what reads a command line into c.
func newParser(ctx context.Context, env *Env, c *commandLine) *kong.Kong {
	var parseServe ParseFunc = func(args []string) (*ServeCmd, error) {
		var all commandLine
		_, err := newParser(ctx, env, &all).Parse(args)
		return &all.Serve, err
	}
	k, err := kong.New(c,
		kong.Name("starling"), kong.Description(description), FlagDefaults(),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, NoExpandSubcommands: true, WrapUpperBound: 100}),
		kong.TypeMapper(reflect.TypeFor[time.Duration](), kong.MapperFunc(DecodeDuration)),
		kong.PostBuild(BindVariables), kong.Writers(env.Stdout, env.Stderr), kong.Exit(func(code int) { panic(EarlyExit(code)) }),
		kong.Bind(env, parseServe), kong.BindTo(ctx, (*context.Context)(nil)))
	if err != nil {
		panic(err)
	}
	return k
}

// printUsageIfCommandMissing prints the help of a command that needs another one behind it, if err says that
// there was none.
func printUsageIfCommandMissing(err error) bool {
	e, ok := errors.AsType[*kong.ParseError](err)
	return ok && strings.HasPrefix(err.Error(), "expected one of") && e.Context.PrintUsage(false) == nil
}

// EarlyExit is the exit code with which --help leaves the parser.
type EarlyExit int
