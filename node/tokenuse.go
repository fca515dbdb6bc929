package node

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/node/api/schema"
)

const (
	tokenUseInterval  = 5 * time.Second // how often the node stores the uses of tokens, if there are new ones
	maxExpiringTokens = 20              // in a node's report
)

// trackTokenUses periodically copies the times of last use from the gate to the token table. The table's own synchronization
// carries them to the other nodes.
func (n *Node) trackTokenUses(ctx context.Context) {
	for deadline.Sleep(ctx, tokenUseInterval) == nil {
		n.storeTokenUses()
	}
}

func (n *Node) storeTokenUses() {
	if used := n.gate.CollectUses(); used.Digest() != 0 {
		if err := n.MergeAccessTable(used); err != nil { // the store reports its own failure to the doctor
			n.log.Debug("could not store when access tokens were last used", zap.Error(err))
		}
	}
}

func (n *Node) listExpiringTokens() (out []schema.ExpiringToken) {
	all := n.AccessTable().ListExpiring(time.Now())
	for _, t := range all[:min(len(all), maxExpiringTokens)] {
		out = append(out, schema.ExpiringToken{Name: t.Name, Label: t.Label, Until: t.Until.UTC()})
	}
	return out
}
