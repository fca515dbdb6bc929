package coordinator

import (
	"context"
	"encoding/binary"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/kv"
)

// State stands for all that is under the key, and is another one after every change: for who
// compares later. It may also change when nothing was written, as when the key gets another home.
// The turn must be at the home of the key.
func (t *Turn) State(ctx context.Context) (uint64, error) {
	got, err := t.Look(ctx, Look{NoValues: true, Counts: ItemKinds, WithRecords: true})
	if err != nil {
		return 0, err
	}
	own := got.Own.Record.WithoutAttachments()
	own.Home = nil // a trim or a takeover gives the record a new version, and changes no data
	b := kv.AppendRecord(binary.BigEndian.AppendUint64(nil, uint64(got.Over)), own)
	for _, s := range got.Sums {
		if !s.Known {
			return 0, &kv.Error{
				Code: kv.CodeNotReady, Outcome: kv.NotApplied, RetryAfter: time.Second,
				Message: "the home of the key is still counting what stands under it: try again",
			}
		}
		b = binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, s.Records), s.Sum)
	}
	return xxhash.Sum64(b), nil
}
