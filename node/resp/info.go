package resp

import (
	"bytes"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

// helpSub is the subcommand that lists the others.
func helpSub() command {
	return command{name: "help", arity: 2, run: help, summary: "Lists the subcommands."}
}

var serverCommands = []command{
	{
		name: "acl", arity: -2, summary: "Is about access.",
		subs: []command{
			{name: "cat", syntax: "[category]", arity: -2, run: listCategory, summary: "Lists groups of commands, or the commands of a group."},
			{name: "whoami", arity: 2, run: whoAmI, summary: "Returns who the client is."},
			helpSub(),
		},
	},
	IntrospectionCommand,
	{
		name: "config", arity: -2, summary: "Is about settings.",
		subs: []command{
			{name: "get", syntax: "parameter [parameter ...]", arity: -3, flags: noScript, run: onConnection(getConfig), summary: "Returns settings."},
			{name: "resetstat", arity: 2, flags: noScript, run: accept, summary: "Does nothing: counters are in the metrics."},
			{
				name: "set", syntax: "parameter value [parameter value ...]", arity: -4, flags: noScript, run: onConnection(setConfig),
				summary: "Accepts the sizes of encodings, which mean nothing here.",
			},
			helpSub(),
		},
	},
	{
		name: "function", arity: -2, summary: "Is about functions, of which there are none.",
		subs: []command{
			{name: "flush", syntax: "[ASYNC | SYNC]", arity: -2, flags: noScript, run: accept, summary: "Does nothing: there are none."},
			{name: "list", arity: -2, flags: noScript, run: nothing, summary: "Returns none."},
			helpSub(),
		},
	},
	{
		name: "info", syntax: "[section [section ...]]", arity: -1, run: onConnection(info),
		summary: "Describes the node.", differs: "At most 1000 keys of each database are counted.",
	},
	MemoryCommand,
	{
		name: "module", arity: -2, summary: "Is about modules, of which there are none.",
		subs: []command{{name: "list", arity: 2, flags: noScript, run: nothing, summary: "Returns none."}, helpSub()},
	},
	ObjectCommand,
	{
		name: "role", arity: 1, flags: fast | noScript, run: tellRole,
		summary: "Returns that the node takes writes.",
	},
	{
		name: "time", arity: 1, flags: fast, run: tellTime,
		summary: "Returns the time of the node.",
	},
	{
		name: "wait", syntax: "numreplicas timeout", arity: 3, flags: noScript, run: onConnection(wait),
		summary: "Returns how many nodes beyond the first have confirmed the last write.",
		differs: "The command does not wait: a write is answered once `redis-w` nodes have it.",
	},
}

func nothing(c *Call) error {
	c.array(0)
	return nil
}

func whoAmI(c *Call) error {
	c.text("default")
	return nil
}

// tellRole answers what a Redis without replicas does: clients of sentinels go by it.
func tellRole(c *Call) error {
	c.array(3)
	c.text("master")
	c.int(0)
	c.array(0)
	return nil
}

func tellTime(c *Call) error {
	now := time.Now()
	c.texts([]string{strconv.FormatInt(now.Unix(), 10), strconv.Itoa(now.Nanosecond() / 1000)})
	return nil
}

func wait(c *call) error {
	for i := 1; i < 3; i++ {
		if n, err := c.integer(i); err != nil {
			return err
		} else if n < 0 {
			return failf("timeout is negative")
		}
	}
	c.int(int64(max(0, c.client.confirmed.Load()-1)))
	return nil
}

// settings are those that clients of Redis ask for.
func (c *call) settings() [][2]string {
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
		{"timeout", "0"},
		{"zset-max-listpack-entries", "128"},
		{"zset-max-listpack-value", "64"},
	}
}

func getConfig(c *call) error {
	found := slices.DeleteFunc(c.settings(), func(s [2]string) bool {
		return !slices.ContainsFunc(c.args[2:], func(pattern []byte) bool { return match(bytes.ToLower(pattern), []byte(s[0])) })
	})
	c.pairs(len(found))
	for _, s := range found {
		c.text(s[0])
		c.text(s[1])
	}
	return nil
}

func setConfig(c *call) error {
	for i := 2; i < len(c.args); i += 2 {
		name := strings.ToLower(c.word(i))
		if i+1 == len(c.args) {
			return wrongArity("config|set")
		}
		if name == "notify-keyspace-events" { // who listens is told
			continue
		}
		if !strings.Contains(name, "-max-") || strings.HasPrefix(name, "proto-") {
			return failf("CONFIG SET failed (possibly related to argument '%.128s') - settings are given to starling serve: see its --help", name)
		}
	}
	c.ok()
	return nil
}

func info(c *call) error {
	sections := []struct {
		name string
		text func() string
	}{
		{"Server", c.infoServer},
		{"Clients", func() string {
			return fmt.Sprintf("connected_clients:%d\nmaxclients:%d\nblocked_clients:%d\n",
				len(c.server.all()), c.server.Connections, c.server.Waits.count())
		}},
		{"Memory", infoMemory},
		{"Persistence", func() string { return "loading:0\naof_enabled:1\n" }},
		{"Stats", func() string {
			return fmt.Sprintf("total_connections_received:%d\ntotal_commands_processed:%d\nevicted_keys:0\n",
				c.server.ids.Load(), c.server.commands.Load())
		}},
		{"Replication", func() string { return "role:master\nconnected_slaves:0\n" }},
		{"Cluster", func() string { return "cluster_enabled:0\n" }},
		{"Keyspace", c.infoKeys},
	}
	var out strings.Builder
	for _, s := range sections {
		wanted := len(c.args) == 1 || slices.ContainsFunc(c.args[1:], func(a []byte) bool {
			return slices.Contains([]string{strings.ToLower(s.name), "all", "default", "everything"}, lower(a))
		})
		if wanted {
			fmt.Fprintf(&out, "# %s\n%s\n", s.name, s.text())
		}
	}
	c.verbatim(strings.ReplaceAll(out.String(), "\n", "\r\n"))
	return nil
}

func (c *call) infoServer() string {
	up := int(time.Since(c.server.started).Seconds())
	return fmt.Sprintf("redis_version:%s\nredis_mode:standalone\nos:%s %s\narch_bits:64\nstarling_version:%s\n"+
		"starling_node:%s\nprocess_id:%d\n"+
		"uptime_in_seconds:%d\nuptime_in_days:%d\n",
		redisVersion, runtime.GOOS, runtime.GOARCH, c.server.Version, c.server.Node, os.Getpid(), up, up/86400)
}

func infoMemory() string {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return fmt.Sprintf("used_memory:%d\nused_memory_human:%.2fM\nmaxmemory:0\nmaxmemory_policy:noeviction\n",
		m.HeapInuse, float64(m.HeapInuse)/(1<<20))
}

func (c *call) infoKeys() string {
	var out strings.Builder
	for db, of := range c.server.databases(c.server.Properties.Table()) {
		if _, known := c.server.Properties.Table().Get(of); !known || !c.client.visitor.Sees(of) {
			continue
		}
		page, err := c.page(of, nil, "", mostScan)
		if err == nil && len(page.Keys) > 0 {
			fmt.Fprintf(&out, "db%d:keys=%d,expires=0,avg_ttl=0\n", db, len(page.Keys))
		}
	}
	return out.String()
}

// overhead is about what the cluster keeps of a value beside it, in bytes.
const overhead = 64

// longestEmbedded is up to which length a Redis keeps a string with its key.
const longestEmbedded = 44

func encodingOf(value []byte) string {
	n, err := strconv.ParseInt(string(value), 10, 64)
	switch {
	case err == nil && strconv.FormatInt(n, 10) == string(value):
		return "int"
	case len(value) <= longestEmbedded:
		return "embstr"
	}
	return "raw"
}
