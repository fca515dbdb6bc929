package labcmd

import (
	"context"
	"slices"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	gossipTimeout      = 5 * time.Second
	gossipPollInterval = 50 * time.Millisecond
)

// awaitGossip waits until the ready nodes that can reach each other also consider each other alive. A node is ready before
// gossip has told the others, so the user's next command could still find it down. The nodes work either way, so awaitGossip
// skips a node that it cannot query, and gives up after gossipTimeout.
func awaitGossip(ctx context.Context, list []devcontrol.Status) {
	ctx, cancel := context.WithTimeout(ctx, gossipTimeout)
	defer cancel()
	ready := slices.DeleteFunc(slices.Clone(list), func(s devcontrol.Status) bool { return s.State != "ready" })
	for _, observer := range ready {
		for missesPeer(ctx, observer, ready) {
			if deadline.Sleep(ctx, gossipPollInterval) != nil {
				return
			}
		}
	}
}

// missesPeer reports whether the observer does not list one of the ready nodes as alive, although it can reach that node.
func missesPeer(ctx context.Context, observer devcontrol.Status, ready []devcontrol.Status) bool {
	secretFile := devcluster.FindWorkspace(observer).SecretOf(observer.Cluster)
	if known, err := base.ReadSecrets(secretFile, ""); err == nil { // authentication may be on
		ctx = base.WithCaller(ctx, base.NewCaller(known.Admins().Token()))
	}
	var view schema.Cluster
	if base.GetJSON(ctx, observer.Client+"/v1/cluster", &view) != nil {
		return false
	}
	return slices.ContainsFunc(ready, func(peer devcontrol.Status) bool {
		isAlive := slices.ContainsFunc(view.Nodes, func(n schema.Node) bool { return n.Name == peer.Name && n.Alive })
		return !isAlive && peer.Cluster == observer.Cluster && peer.Side == observer.Side
	})
}
