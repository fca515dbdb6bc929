package base

import "github.com/starling-kv/starling/node/api/schema"

// CoverageFlags are the flags of the commands that work on all keys of a bucket.
type CoverageFlags struct {
	QuorumOnly bool `needs:"prefix,with-keys" help:"Go on while nodes are down. This can miss keys that were written with a smaller n."`
}

// QuerySuffix returns the text to append to a request's query. It is empty by default, because a node of 0.4 refuses the parameter.
func (f CoverageFlags) QuerySuffix() string {
	if !f.QuorumOnly {
		return ""
	}
	return "&" + schema.ParamQuorumOnly + "=true"
}
