package executor

import (
	"context"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
)

// Deleter deletes keys of any type and size, with the same writes as the Redis command DEL.
type Deleter struct {
	Coordinator *coordinator.Coordinator
	Buckets     func() bucket.Table
}

// Delete removes a key's values and collections. It reports whether it removed anything, even if it then
// failed. A large collection takes several writes, and a repeated call removes what is left.
func (d Deleter) Delete(ctx context.Context, key kv.Key) (removed bool, err error) {
	done, err := d.Coordinator.Mutate(ctx, coordinator.Mutation{
		Key: key, Precondition: coordinator.PreconditionNoItems, Ops: []coordinator.Op{{Verb: coordinator.VerbRemove}},
	})
	if !proto.HasCode(err, kv.CodePrecondition) {
		return err == nil && done.Ops[0].Was, err
	}
	if e, _ := d.Buckets().Get(key.Bucket); e.HasHomes {
		removed, err = command.RepeatClear(func() ([]byte, error) { return Copier{d.Coordinator}.runProcedure(ctx, key, command.ProcClear) })
		if !command.IsTooLarge(err) {
			return removed, err
		}
	}
	n, err := d.Coordinator.Clear(ctx, coordinator.Mutation{Key: key}, append(kv.CollectionKinds(), 0)...)
	return removed || n > 0, err
}
