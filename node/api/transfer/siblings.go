package transfer

import (
	"context"
	"reflect"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// CopySiblings replaces all values of one key with all values of another, as an export and an import would. It does
// nothing if the source has no value, and reports whether it changed the target.
func (s *Service) CopySiblings(ctx context.Context, o coordinator.Options, from, to kv.Key) (changed bool, err error) {
	reader := &page{Service: s, options: o}
	wanted, err := reader.readValues(ctx, from)
	if err != nil || len(wanted.Values) == 0 {
		return false, err
	}
	if has, err := reader.readValues(ctx, to); err != nil || reflect.DeepEqual(has, wanted) {
		return false, err
	}
	im := &importer{Service: s, options: o, name: to.Bucket}
	im.bucket, _ = s.Buckets().Get(to.Bucket)
	if err := im.checkFits(&wanted); err != nil {
		return false, err
	}
	return true, im.writeValues(ctx, to, wanted.Values)
}
