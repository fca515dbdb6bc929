package liveindex

import (
	"time"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/keys"
)

// seedGrace is how long a seeded index is safe from readers that have not seen the key's cut yet. They would replace it
// with an index of the old items, and the next reader would have to scan those again.
const seedGrace = 5 * time.Second

// Seed registers an empty index, without a scan, for a collection whose stored items are all older than since. It must be
// called while no commit is in progress.
func (l *Registry) Seed(own kv.Slot, kind kv.ItemKind, since kv.HLC) {
	x := &Index{prefix: string(keys.ItemsPrefix(own, kind)), kind: kind, since: since, seeded: time.Now()}
	l.mu.Lock()
	if old := l.byPrefix[x.prefix]; old != nil {
		l.dropIndex(old)
	}
	l.mu.Unlock()
	if l.registerBuild(x) {
		l.finishBuild(x, nil, nil)
	}
}

// yieldsTo reports whether x may be replaced by an index for another expiry time.
func (x *Index) yieldsTo(since kv.HLC) bool {
	return x.state == stateReady && (since > x.since || (since < x.since && time.Since(x.seeded) > seedGrace))
}
