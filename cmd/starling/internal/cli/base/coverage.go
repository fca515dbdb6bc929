package base

import (
	"slices"
	"strings"

	"github.com/starling-kv/starling/node/api/schema"
)

// CoverageFlags are the flags of the commands that work on all keys of a bucket.
type CoverageFlags struct {
	QuorumOnly bool `needs:"prefix,with-keys" help:"Go on while nodes are down. This can miss keys that were written with a smaller n."`
}

// QuerySuffix returns the text to append to a request's query.
func (f CoverageFlags) QuerySuffix() string {
	if !f.QuorumOnly {
		return ""
	}
	return "&" + schema.ParamQuorumOnly + "=true"
}

// UnreadNodes collects the names of the nodes that the pages of a command have done without.
type UnreadNodes []string

// Add adds the nodes of one page.
func (u *UnreadNodes) Add(names []string) {
	*u = slices.Compact(slices.Sorted(slices.Values(append(*u, names...))))
}

// PrintNote names the nodes, if there are any, on standard error.
func (u *UnreadNodes) PrintNote(env *Env) {
	if len(*u) > 0 {
		Printf(env.Stderr, "note: could not read %s; used a quorum of the other replicas\n", strings.Join(*u, ", "))
	}
}
