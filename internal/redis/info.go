package redis

import (
	"bytes"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/datatypes"
	"github.com/starling-kv/starling/internal/redis/proto"
)

var serverCommands = []command.Spec{
	{
		Name: "acl", Arity: -2, Summary: "Describes access control.",
		Subcommands: []command.Spec{
			{
				Name: "cat", Syntax: "[category]", Arity: -2, Run: command.HandleACLCat,
				Summary: "Lists the command categories, or the commands in a category.",
			},
			{Name: "whoami", Arity: 2, Run: handleACLWhoAmI, Summary: "Returns the name of the current user."},
			command.HelpSubcommand(),
		},
	},
	command.IntrospectionCommand,
	{
		Name: "config", Arity: -2, Summary: "Manages configuration parameters.",
		Subcommands: []command.Spec{
			{
				Name: "get", Syntax: "parameter [parameter ...]", Arity: -3, Flags: command.NoScript, Run: onConnection(handleConfigGet),
				Summary: "Returns configuration parameters.",
			},
			{Name: "resetstat", Arity: 2, Flags: command.NoScript, Run: replyOK, Summary: "Has no effect. The node's counters are in its metrics."},
			{
				Name: "set", Syntax: "parameter value [parameter value ...]", Arity: -4, Flags: command.NoScript, Run: onConnection(handleConfigSet),
				Summary: "Accepts and ignores the size limits of encodings.",
			},
			command.HelpSubcommand(),
		},
	},
	{
		Name: "function", Arity: -2, Summary: "Manages functions, which are not supported.",
		Subcommands: []command.Spec{
			{
				Name: "flush", Syntax: "[ASYNC | SYNC]", Arity: -2, Flags: command.NoScript, Run: replyOK,
				Summary: "Has no effect, because there are no functions.",
			},
			{Name: "list", Arity: -2, Flags: command.NoScript, Run: replyEmptyArray, Summary: "Returns an empty list."},
			command.HelpSubcommand(),
		},
	},
	{
		Name: "info", Syntax: "[section [section ...]]", Arity: -1, Run: onConnection(handleInfo),
		Summary: "Describes the node.", Differs: "Some [fields](metrics.md#redis-info) are estimates.",
	},
	datatypes.MemoryCommand,
	{
		Name: "module", Arity: -2, Summary: "Manages modules, which are not supported.",
		Subcommands: []command.Spec{
			{Name: "list", Arity: 2, Flags: command.NoScript, Run: replyEmptyArray, Summary: "Returns an empty list."},
			command.HelpSubcommand(),
		},
	},
	datatypes.ObjectCommand,
	{
		Name: "role", Arity: 1, Flags: command.Fast | command.NoScript, Run: handleRole,
		Summary: "Returns the role master, because every node accepts writes.",
	},
	slowLogCommand,
	{
		Name: "time", Arity: 1, Flags: command.Fast, Run: handleTime,
		Summary: "Returns the node's current time.",
	},
	{
		Name: "wait", Syntax: "numreplicas timeout", Arity: 3, Flags: command.NoScript, Run: onConnection(handleWait),
		Summary: "Returns how many replicas beyond the first acknowledged the last write.",
		Differs: "The command does not wait: a write is acknowledged once a write quorum of replicas has stored it.",
	},
}

func replyEmptyArray(c *command.Call) error {
	c.WriteArray(0)
	return nil
}

func handleACLWhoAmI(c *command.Call) error {
	c.WriteText("default")
	return nil
}

// handleRole replies like a Redis master without replicas. Sentinel clients check this reply.
func handleRole(c *command.Call) error {
	c.WriteArray(3)
	c.WriteText("master")
	c.WriteInt(0)
	c.WriteArray(0)
	return nil
}

func handleTime(c *command.Call) error {
	now := time.Now()
	c.WriteTexts([]string{strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond() / 1000)})
	return nil
}

func handleWait(c *call) error {
	for i := 1; i < 3; i++ {
		if n, err := c.Int(i); err != nil {
			return err
		} else if n < 0 {
			return proto.Errorf("timeout is negative")
		}
	}
	c.WriteInt(int64(max(0, c.client.lastAcks.Load()-1)))
	return nil
}

// configValues returns the Redis configuration parameters that clients commonly request.
func (c *call) configValues() [][2]string {
	return [][2]string{
		{"appendonly", "yes"},
		{"databases", strconv.Itoa(len(c.server.Buckets))},
		{"hash-max-listpack-entries", "128"},
		{"hash-max-listpack-value", "64"},
		{"maxclients", strconv.Itoa(c.server.Connections)},
		{"maxmemory", "0"},
		{"maxmemory-policy", "noeviction"},
		{"notify-keyspace-events", "AKE"},
		{"proto-max-bulk-len", strconv.Itoa(c.server.MaxValue)},
		{"save", ""},
		{"set-max-intset-entries", "512"},
		{"slowlog-log-slower-than", strconv.FormatInt(c.server.SlowLog.Threshold().Microseconds(), 10)},
		{"slowlog-max-len", strconv.Itoa(slowlog.MaxEntries)},
		{"timeout", "0"},
		{"zset-max-listpack-entries", "128"},
		{"zset-max-listpack-value", "64"},
	}
}

func handleConfigGet(c *call) error {
	found := slices.DeleteFunc(c.configValues(), func(s [2]string) bool {
		return !slices.ContainsFunc(c.Args[2:], func(pattern []byte) bool { return proto.Match(bytes.ToLower(pattern), []byte(s[0])) })
	})
	c.WriteMap(len(found))
	for _, s := range found {
		c.WriteText(s[0])
		c.WriteText(s[1])
	}
	return nil
}

func handleConfigSet(c *call) error {
	for i := 2; i < len(c.Args); i += 2 {
		name := strings.ToLower(c.Text(i))
		if i+1 == len(c.Args) {
			return proto.WrongArity("config|set")
		}
		if name == "notify-keyspace-events" { // keyspace notifications are always on
			continue
		}
		if strings.HasPrefix(name, "maxmemory") && name != "maxmemory-clients" {
			return proto.Errorf("CONFIG SET failed (possibly related to argument '%.128s') - Starling never evicts keys: "+
				"give them TTLs, or give the database's bucket a default TTL or a quota with starling bucket set --ttl or --quota", name)
		}
		if !strings.Contains(name, "-max-") || strings.HasPrefix(name, "proto-") {
			return proto.Errorf("CONFIG SET failed (possibly related to argument '%.128s') - "+
				"configure the node with the flags of starling serve", name)
		}
	}
	c.WriteOK()
	return nil
}

type infoSection struct {
	name string
	text func() string
}

func handleInfo(c *call) error {
	sections := []infoSection{
		{"Server", c.infoServer},
		{"Clients", func() string {
			return fmt.Sprintf("connected_clients:%d\nmaxclients:%d\nblocked_clients:%d\n",
				len(c.server.sortedClients()), c.server.Connections, c.server.Waits.countBlocked())
		}},
		{"Memory", c.infoMemory},
		{"Persistence", func() string { return "loading:0\naof_enabled:1\n" }},
		{"Stats", c.infoStats},
		{"CPU", infoCPU},
		{"Commandstats", c.server.commandStats.FormatInfo},
		{"Errorstats", func() string { lines, _ := c.server.Stats.FormatErrors(); return lines }},
		{"Replication", func() string { return "role:master\nconnected_slaves:0\n" }},
		{"Cluster", c.infoCluster},
		{"Keyspace", c.infoKeys},
	}
	if c.server.isSentinelPort {
		sections = c.selectSentinelSections(sections)
	}
	var out strings.Builder
	for _, s := range sections {
		isDefault := s.name != "Commandstats"
		wanted := (len(c.Args) == 1 && isDefault) || slices.ContainsFunc(c.Args[1:], func(a []byte) bool {
			name := command.Lower(a)
			return slices.Contains([]string{strings.ToLower(s.name), "all", "everything"}, name) || (name == "default" && isDefault)
		})
		if wanted {
			fmt.Fprintf(&out, "# %s\n%s\n", s.name, s.text())
		}
	}
	c.WriteVerbatim(strings.ReplaceAll(out.String(), "\n", "\r\n"))
	return nil
}

func (c *call) infoServer() string {
	up := int(time.Since(c.server.started).Seconds())
	return fmt.Sprintf("redis_version:%s\nredis_mode:%s\nos:%s %s\narch_bits:64\nstarling_version:%s\n"+
		"starling_node:%s\nstarling_redis_mode:%s\nprocess_id:%d\n"+
		"uptime_in_seconds:%d\nuptime_in_days:%d\n",
		redisVersion, c.server.describeMode(), runtime.GOOS, runtime.GOARCH, c.server.Version, c.server.Node,
		c.server.Mode, os.Getpid(), up, up/86400)
}

func (c *call) infoMemory() string {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return fmt.Sprintf("used_memory:%d\nused_memory_human:%.2fM\nused_memory_rss:%d\nmaxmemory:0\nmaxmemory_policy:noeviction\n",
		m.HeapInuse, float64(m.HeapInuse)/(1<<20), c.server.ResidentMemory())
}

func (c *call) infoKeys() string {
	if c.client.isCountedElsewhere() {
		return ""
	}
	var out strings.Builder
	for db, name := range c.server.DatabaseBuckets(c.server.Properties.Table()) {
		if _, exists := c.server.Properties.Table().Get(name); !exists || !c.client.visitor.CanRead(name) {
			continue
		}
		if n, err := c.countKeys(name); err == nil && n.Keys > 0 {
			fmt.Fprintf(&out, "db%d:keys=%d,expires=%d,avg_ttl=%d\n", db, n.Keys, n.Expiring, n.AverageTTL)
		}
	}
	return out.String()
}
