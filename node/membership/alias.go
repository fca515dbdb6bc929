package membership

import (
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// Memberlist identifies nodes by name, but a member and the node that is replacing it may have the same name.
// The replacement therefore gossips under an alias of the form name.id. A node's gossip name is its alias if
// it uses one, and its plain name otherwise.

// MaxSharedNameLen is the length of the longest name that a member can share with its replacement. It leaves
// room for the id in the replacement's alias.
const MaxShared = ring.MaxNameLen - 1 - 16

func makeAlias(name string, id kv.NodeID) string { return name + "." + id.String() }

// parseGossipName returns the plain name of the node with the given gossip name and id, and reports whether
// the gossip name is an alias.
func parseGossipName(gossipName string, id kv.NodeID) (name string, alias bool) {
	name, alias = strings.CutSuffix(gossipName, "."+id.String())
	if !alias || name == "" {
		return gossipName, false
	}
	return name, true
}

// gossipName returns the name under which memberlist knows this node.
func (c *Config) gossipName() string {
	if c.Shared {
		return makeAlias(c.Name, c.ID)
	}
	return c.Name
}
