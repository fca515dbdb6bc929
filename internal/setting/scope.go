// Package setting declares the scope of every setting of a node, and decides what follows if nodes disagree about a setting
// or an edit has no effect. The configuration reference, the doctor and the node's warnings all derive from [All].
package setting

import (
	"cmp"
	"slices"

	"github.com/starling-kv/starling/internal/base/shell"
)

// Scope says where a setting's value applies.
type Scope string

// The scopes, as the configuration reference shows them.
const (
	Local  Scope = "local"  // nodes may differ
	Shared Scope = "shared" // all nodes must agree, except during a rolling change
	Fixed  Scope = "fixed"  // used only when the cluster is created or the node joins it
)

// Declaration describes one setting.
type Declaration struct {
	Name  string
	Scope Scope
	// Risk says what can go wrong while nodes disagree about a shared setting.
	Risk string
	// DefaultsTo names the setting from which a shared setting takes its default.
	DefaultsTo string
	// Command returns the command that changes a fixed setting in a running cluster. It is nil if that is impossible.
	Command func(node, value string) string
}

const (
	missedWrites = "reads may miss writes"
	lostWrites   = "a power failure may lose the writes through some nodes"
)

const (
	defaultN  = "default-n"
	redisMode = "redis-mode"
)

// All lists every setting of starling serve.
var All = append([]Declaration{
	{Name: defaultN, Scope: Shared, Risk: missedWrites},
	{Name: "default-r", Scope: Shared, Risk: missedWrites},
	{Name: "default-w", Scope: Shared, Risk: missedWrites},
	{Name: "durability", Scope: Shared, Risk: lostWrites},
	{Name: "max-value", Scope: Shared, Risk: "only some nodes accept large values"},
	{Name: "reap-after", Scope: Shared, Risk: "change feed clients may have to start over early"},
	{Name: redisMode, Scope: Shared, Risk: "Redis clients cannot fail over to every node"},
	{Name: "redis-buckets", Scope: Shared, Risk: "Redis clients may not find their keys on every node"},
	{Name: "redis-sentinel-name", Scope: Shared, Risk: "Sentinel clients cannot use every node"},
	{Name: "redis-durability", Scope: Shared, Risk: lostWrites, DefaultsTo: "durability"},

	{Name: "name", Scope: Fixed},
	{Name: "bootstrap", Scope: Fixed},
	{Name: "expect", Scope: Fixed},
	{Name: "partitions", Scope: Fixed},
	{Name: "zone", Scope: Fixed, Command: suggestClusterSet("--zone=")},
	{Name: "weight", Scope: Fixed, Command: suggestClusterSet("--weight=")},
	{Name: "access", Scope: Fixed, Command: func(_, _ string) string { return "starling access open or starling access close" }},
}, declareLocal(
	"config", "dir", "shutdown-delay",
	"listen", "admin", "peer", "gossip", "advertise-host", "advertise-ports",
	"seeds", "join", "rejoin-empty",
	"secret-file", "tls-cert", "tls-key", "allowed-hosts", "cors-origins",
	"timeout", "redis", "redis-connections", "redis-memory", "redis-advertise-host", "redis-sentinel",
	"memory-limit", "record-cache", "min-free", "max-connections", "compression",
	"exchange-every", "scrub-every", "reap-every",
	"log-level", "log-format", "slowlog-threshold", "trace-export-rate", "trace-export-keys",
	"standby", "standby-key-file", "standby-addressing-style",
)...)

func declareLocal(names ...string) []Declaration {
	all := make([]Declaration, len(names))
	for i, name := range names {
		all[i] = Declaration{Name: name, Scope: Local}
	}
	return all
}

// Find returns the declaration of a setting. Its scope is empty if the name is unknown.
func Find(name string) Declaration {
	if i := slices.IndexFunc(All, func(d Declaration) bool { return d.Name == name }); i >= 0 {
		return All[i]
	}
	return Declaration{Name: name}
}

// SuggestRemedy tells the operator what to do about an edit that gave a fixed setting of a node a new value.
func (d Declaration) SuggestRemedy(node, value string) string {
	if d.Command == nil {
		return "restore the setting, which cannot change in an existing cluster"
	}
	return "restore the setting, or run " + d.Command(node, value)
}

func suggestClusterSet(flag string) func(node, value string) string {
	return func(node, value string) string {
		return shell.Command("starling cluster set %s "+flag+shell.Quote(value), node)
	}
}

// Values holds settings by name. A setting that does not apply is absent, as are the Redis settings without a Redis port.
type Values map[string]string

// Lookup returns the value of a setting, and reports whether the setting applies. Release 0.8 reports an unset redis-mode as empty.
// That counts as standalone, which the same configuration selects in this release.
func (v Values) Lookup(name string) (value string, ok bool) {
	if value, ok = v[name]; ok && name == redisMode {
		value = cmp.Or(value, "standalone")
	}
	return value, ok
}

// FormatValue returns a value as messages show it.
func FormatValue(value string) string { return cmp.Or(value, "unset") }
