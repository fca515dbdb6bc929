// Command starling runs nodes of a Starling cluster, and works with one.
package main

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

// cli is the command line.
type cli struct {
	Dev        devCmd        `cmd:"" help:"Run a cluster on this machine, for development."`
	Serve      serveCmd      `cmd:"" help:"Run one node."`
	Put        putCmd        `cmd:"" help:"Store a value."`
	Get        getCmd        `cmd:"" help:"Print a value."`
	Delete     deleteCmd     `cmd:"" help:"Delete a key."`
	Counter    counterCmd    `cmd:"" help:"Add to a number, or print it."`
	Set        setCmd        `cmd:"" help:"Change or list a set."`
	Hash       hashCmd       `cmd:"" help:"Change or list a hash: fields with values."`
	ZSet       zsetCmd       `cmd:"" name:"zset" help:"Change or list a sorted set: items with scores."`
	Expire     expireCmd     `cmd:"" help:"Let a key end, with all that stands under it."`
	Bucket     bucketCmd     `cmd:"" help:"Show and set what buckets have by default, and their limits."`
	List       listCmd       `cmd:"" help:"List the keys of a bucket."`
	Watch      watchCmd      `cmd:"" help:"Print keys as they change, or run a command for each."`
	Status     statusCmd     `cmd:"" help:"Show the cluster, or where a key lives."`
	Doctor     doctorCmd     `cmd:"" help:"Say what is wrong with the cluster, and what to do about it."`
	Whatif     whatifCmd     `cmd:"" help:"Show how stale reads are, and would be with another r or w."`
	Console    consoleCmd    `cmd:"" help:"Show the cluster in a browser."`
	Cluster    clusterCmd    `cmd:"" help:"Change the cluster while it serves: join, leave, remove, replace."`
	Repair     repairCmd     `cmd:"" help:"Compare replicas now, and make them equal."`
	Quarantine quarantineCmd `cmd:"" help:"List, restore or discard what a disk that was set back held."`
	Backup     backupCmd     `cmd:"" help:"Back up the cluster, restore it, look after backups."`
	Import     importCmd     `cmd:"" help:"Store the files of a directory."`
	Verify     verifyCmd     `cmd:"" help:"Compare the files of a directory with what every node returns."`
	Bench      benchCmd      `cmd:"" help:"Measure the cluster under load, alone or beside others."`
	Chaos      chaosCmd      `cmd:"" help:"Inject faults into a cluster under load, and check its promises."`
	Secret     secretCmd     `cmd:"" help:"Show how far the cluster's secret is replaced."`
	CA         caCmd         `cmd:"" name:"ca" help:"Print what clients trust the nodes by who use HTTPS."`
	Token      tokenCmd      `cmd:"" help:"Make, list and revoke access tokens."`
	Access     accessCmd     `cmd:"" help:"Close the cluster to who has no access token, or open it."`
	Completion completionCmd `cmd:"" help:"Have bash, zsh or fish complete commands and flags."`
	Version    versionCmd    `cmd:"" help:"Say which version this is."`
	HelpCmd    helpCmd       `cmd:"" name:"help" help:"Show the help for a command."`

	Release versionFlag `name:"version" help:"Say which version this is."`
}

const description = "Starling, a key-value cluster without a leader."

// Help is the detail below the commands.
func (*cli) Help() string {
	return `Begin with a cluster on this machine, and use it from another terminal:
  starling dev
  starling put carts/ann milk
  starling get carts/ann

Exit codes:
` + exitCodes
}

func main() {
	os.Exit(run(untilStopped(), &world{
		stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr,
		terminal: term.IsTerminal(int(os.Stderr.Fd())),
		now:      time.Now, getenv: os.Getenv,
		startNode: func(ctx context.Context, cfg node.Config, log *zap.Logger) (runningNode, error) {
			return node.Start(ctx, cfg, log)
		},
	}, os.Args[1:]))
}

// run carries out the command in args and returns the exit code.
func run(ctx context.Context, w *world, args []string) (code int) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case leave:
			code = int(p)
		default:
			panic(p)
		}
	}()
	k := newParser(ctx, w, new(cli))
	kongcompletion.Register(k) // answers a shell that asks, and exits
	command, err := k.Parse(withNegatives(args))
	if err == nil {
		err = command.Run()
	}
	if showCommands(err) {
		return exitUsage
	}
	if err != nil {
		sayf(w.stderr, "starling: %s\n", strings.TrimSpace(withCommands(err).Error()))
	}
	return exitCode(err)
}

// newParser returns what reads a command line into c.
func newParser(ctx context.Context, w *world, c *cli) *kong.Kong {
	k, err := kong.New(c,
		kong.Name("starling"), kong.Description(description), flagDefaults(),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, NoExpandSubcommands: true, WrapUpperBound: 100}),
		kong.TypeMapper(reflect.TypeFor[time.Duration](), kong.MapperFunc(decodeDuration)),
		kong.PostBuild(serveVariables), kong.Writers(w.stdout, w.stderr), kong.Exit(func(code int) { panic(leave(code)) }),
		kong.Bind(w), kong.BindTo(ctx, (*context.Context)(nil)))
	if err != nil {
		panic(err)
	}
	return k
}

// showCommands prints the help of a command that needs another one behind it, if err says that
// there was none.
func showCommands(err error) bool {
	e, ok := errors.AsType[*kong.ParseError](err)
	return ok && strings.HasPrefix(err.Error(), "expected one of") && e.Context.PrintUsage(false) == nil
}

// leave is the exit code with which --help leaves the parser.
type leave int
