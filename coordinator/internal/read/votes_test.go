package read

import (
	"testing"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
)

func TestSecondReplyProvesCommit(t *testing.T) {
	record := kv.Record{Home: &kv.Home{Number: 5}}
	for name, c := range map[string]struct {
		epoch                           uint64
		isUnproven, isHeld, isCommitted bool
	}{
		"the same record":       {5, false, true, true},
		"an unproven copy":      {5, true, true, false},
		"a later home's record": {6, false, true, false},
		"an earlier record":     {4, false, false, false},
	} {
		reply := message.FetchReply{InSync: true, Record: kv.Record{Home: &kv.Home{Number: c.epoch}}, ItemResult: new(message.ItemResult)}
		if c.isUnproven {
			reply.ItemResult.Items = make([]kv.Record, 1)
			reply.ItemResult.MarkUnproven()
		}
		isHeld, isCommitted := Votes{}.isConfirmedBy(&reply, &record), Votes{needsProof: true}.isConfirmedBy(&reply, &record)
		if isHeld != c.isHeld || isCommitted != c.isCommitted {
			t.Errorf("%s counts as a copy: %t, and as a proof: %t", name, isHeld, isCommitted)
		}
	}
}
