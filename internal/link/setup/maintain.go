package setup

import (
	"context"
	"errors"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/bucket"
)

const maintenanceInterval = time.Second

// Run finishes removals, reviews data losses and topology changes, and follows rotations of the cluster secret, until ctx is done.
func (m *Manager) Run(ctx context.Context) {
	for deadline.Sleep(ctx, maintenanceInterval) == nil {
		if len(m.listChecks()) > 0 {
			m.updateChecks()
		}
		if err := m.reviewChange(ctx); err != nil {
			m.cfg.Log.Debug("could not review a topology change; retrying", zap.Error(err))
		}
		for _, name := range m.cfg.Cluster.Table().Linked() {
			_, err := m.finishRemovals(ctx, name)
			err = errors.Join(err, m.resealTokens(ctx, name), m.reviewRepairs(ctx, name), m.reviewLoss(ctx, name))
			if err != nil { // the store reports lasting failures
				m.cfg.Log.Debug("could not maintain a link; retrying", zap.String("bucket", name), zap.Error(err))
			}
		}
	}
}

// resealTokens encrypts tokens for the secret that this node has switched to, before the operator removes the old one.
func (m *Manager) resealTokens(ctx context.Context, name string) error {
	secrets := m.cfg.Secrets()
	for _, l := range m.getEntry(name).Links() {
		_, isCurrent := secrets[:1].Unseal(l.Contact.SealedToken)
		token, isReadable := secrets.Unseal(l.Contact.SealedToken)
		if isCurrent || !isReadable {
			continue
		}
		l.Contact.SealedToken = secrets.Seal(token)
		l.Contact.Reseals++
		if err := m.cfg.Cluster.ChangeTable(func(t bucket.Table) (bucket.Table, error) { return t.MergeLink(name, l), nil }); err != nil {
			return err
		}
		m.cfg.Cluster.SyncTable(ctx)
	}
	return nil
}
