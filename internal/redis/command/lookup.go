package command

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/internal/redis/proto"
)

// Lookup returns the table entry of the command. It returns an error if the command is unknown, has the wrong
// number of arguments, or would store one that is too large.
func (c *Call) Lookup() (*Spec, error) {
	cmd := c.Env.Table.Find(c.Args)
	switch {
	case cmd == nil:
		return nil, c.unknownCommandError()
	case !cmd.AcceptsArgCount(len(c.Args)):
		return nil, proto.WrongArity(c.fullName(cmd))
	}
	if err := c.checkArgumentSizes(cmd); err != nil {
		return nil, err
	}
	return cmd, nil
}

// fullName returns the command's name as it appears in errors, such as "get" or "client|id".
func (c *Call) fullName(cmd *Spec) string {
	if name := Lower(c.Args[0]); name != cmd.Name {
		return name + "|" + cmd.Name
	}
	return cmd.Name
}

// requestedName returns the name of the command that the client sent, whether or not it exists. A subcommand
// has the form "client|id".
func (c *Call) requestedName() string {
	name := Lower(c.Args[0])
	if parent := c.Env.Table.byName[name]; parent != nil && len(parent.Subcommands) > 0 && len(c.Args) > 1 {
		name += "|" + Lower(c.Args[1])
	}
	return name
}

// clusterCommands are the commands that clients send only to Redis Cluster.
var clusterCommands = []string{"cluster", "asking", "readonly", "readwrite"}

// unknownCommandError returns the error for a command that is not in the table.
func (c *Call) unknownCommandError() error {
	if advice, known := alternativeTo(c.requestedName()); known {
		return proto.Errorf("unknown command '%s': %s", c.requestedName(), advice)
	}
	if parent := c.Env.Table.byName[Lower(c.Args[0])]; parent != nil {
		return proto.Errorf("unknown subcommand '%.128s'. Try %s HELP.", c.Args[1], strings.ToUpper(parent.Name))
	}
	if slices.Contains(clusterCommands, Lower(c.Args[0])) {
		return proto.Errorf("This instance has cluster support disabled") // programs match this text to detect the mode
	}
	if c.IsOption(0, "SENTINEL") {
		return proto.Errorf("unknown command 'sentinel': Sentinel clients need redis-mode=standalone on the nodes")
	}
	var some strings.Builder
	for _, a := range c.Args[1:] {
		if some.Len() > 128 {
			break
		}
		some.WriteString("'" + string(a[:min(len(a), 128)]) + "' ")
	}
	return proto.Errorf("unknown command '%.128s', with args beginning with: %s", c.Args[0], some.String())
}

// Unsupported lists the Redis commands that Starling deliberately lacks, with the alternative that the error
// suggests. Subcommands have the form "client|pause".
var Unsupported = []struct{ Names, Advice string }{
	{"move", "each database is a separate bucket: read the key from one and write it to the other"},
	{"lcs", "read both values and compare them in the client"},
	{
		"hexpire hexpireat hexpiretime hpexpire hpexpireat hpexpiretime httl hpttl hpersist hsetex hgetex hgetdel",
		"hash fields cannot expire: set an expiry on the whole key",
	},
	{
		"geoadd geodist geohash geopos geosearch geosearchstore georadius georadius_ro georadiusbymember georadiusbymember_ro",
		"compute geohashes in the client and store them in a sorted set",
	},
	{"fcall fcall_ro function|load function|delete function|restore function|dump function|stats function|kill", "use EVAL"},
	{"migrate", "use starling import to copy from Redis, starling export to copy out, or starling backup"},
	{"save bgsave bgrewriteaof lastsave", "acknowledged writes are already on disk: use starling backup to make a copy"},
	{"replicaof slaveof failover psync sync", "there are no primaries or replicas to configure: see starling cluster"},
	{
		"acl|list acl|users acl|getuser acl|setuser acl|deluser acl|genpass acl|dryrun acl|log acl|load acl|save",
		"access is controlled by tokens: see starling token",
	},
	{"client|pause client|unpause", "clients cannot be paused: restrict writes with starling access"},
	{"command|getkeysandflags", "use COMMAND GETKEYS"},
	{"config|rewrite", "configure the node with the flags of starling serve"},
	{"object|idletime object|freq", "reads are not tracked: set an expiry on keys that may become unused"},
	{
		"shutdown swapdb monitor debug latency memory|stats memory|doctor memory|purge memory|malloc-stats",
		"see starling status and the nodes' metrics",
	},
}

// alternativeTo returns the advice for an unsupported command, or false if the name is not in [Unsupported].
func alternativeTo(name string) (string, bool) {
	for _, r := range Unsupported {
		for n := range strings.FieldsSeq(r.Names) {
			if n == name {
				return r.Advice, true
			}
		}
	}
	return "", false
}
