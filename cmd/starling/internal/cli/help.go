package cli

import (
	"cmp"
	"slices"

	"github.com/alecthomas/kong"
)

// commandGroups are the headings under which --help lists the commands.
var commandGroups = kong.Groups{
	"run": "Running nodes:", "data": "Reading and writing data:", "admin": "Operating a cluster:", "security": "Security:",
	"lab": "Benchmarks and chaos tests:", "other": "Other commands:",
}

// flagGroups are the headings under which --help lists the flags of a command. The lines after a heading describe the group.
var flagGroups = kong.Groups{
	"output": "Output flags:",
	"connection": `Connection flags:
Without --endpoint or --config, the command looks for a node on 127.0.0.1, ports 8701 to 8709.`,
	"request": `Request flags:
These override the defaults of the bucket and the node.`,
	"from-rows":  "Importing CSV and JSON:",
	"from-redis": "Importing from Redis:",

	"node": "Node:",
	"network": `Network:
Each address has the form host:port.`,
	"membership": "Creating and joining a cluster:",
	"protection": "Authentication and TLS:",
	"defaults": `Request defaults:
A bucket or a request can override these. A quorum is a number, one, quorum, all, each_quorum or local_quorum.`,
	"redis": `Redis port:
Standalone mode, the default, has 16 databases, in the buckets redis-0~one to redis-15~one. Each lives on only n nodes.
Cluster mode spreads one database, redis-0~slot, over all nodes.
Buckets that you name must have the lww policy. For Redis clients, r + w must be greater than n.`,
	"resources": `Memory and disk:
A size is a number of bytes, or has a unit, as in 512KiB or 2GiB.`,
	"repair":  "Background repair:",
	"logging": "Logging:",

	"load":          "Load flags:",
	"local-cluster": "Cluster flags:",
	"faults":        "Fault flags:",
	"staging": `Testing a running cluster:
The command runs your script to inject and to heal each fault.`,
}

// sharedGroups are the groups of flags that most commands have. They come last in the help, in this order.
var sharedGroups = []string{"output", "connection"}

// arrangeHelp moves the shared flags of each command behind its own. It also gives subcommands a heading of their own,
// because they would otherwise be listed under the heading of their parent.
func arrangeHelp(k *kong.Kong) error {
	rank := func(f *kong.Flag) int { return slices.Index(sharedGroups, groupOf(f).Key) }
	return kong.Visit(k.Model, func(v kong.Visitable, next kong.Next) error {
		if command, ok := v.(*kong.Node); ok {
			slices.SortStableFunc(command.Flags, func(a, b *kong.Flag) int { return cmp.Compare(rank(a), rank(b)) })
			command.Group = cmp.Or(command.Group, &kong.Group{Key: "commands", Title: "Commands:"})
		}
		return next(nil)
	})
}

// groupOf returns the group of a flag, or the zero group if it has none.
func groupOf(f *kong.Flag) kong.Group {
	if f.Group == nil {
		return kong.Group{}
	}
	return *f.Group
}

// describeValue returns the help for a flag or an argument. It appends the default value if kong does not show it, which is
// the case for arguments, for switches and for flags with a placeholder.
func describeValue(v *kong.Value) string {
	text := kong.DefaultHelpValueFormatter(v)
	if v.Default != "" && (v.Flag == nil || v.IsBool() || v.Flag.PlaceHolder != "") {
		text += " Default: " + v.Default + "."
	}
	return text
}

type helpCmd struct {
	Command []string `arg:"" optional:"" help:"The command, such as put or backup restore."`
}

// Run prints the same text as the command's --help flag.
func (c *helpCmd) Run(parser *kong.Kong) error {
	_, err := parser.Parse(append(c.Command, "--help"))
	return err
}
