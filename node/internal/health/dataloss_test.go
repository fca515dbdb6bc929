package health

import (
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestClassifyCopy(t *testing.T) {
	running := schema.SyncState{Registered: true}
	for _, c := range []struct {
		name   string
		report *schema.RepairState
		want   copyState
	}{
		{"no response", nil, copyUnknown},
		{"its disk may be rolled back", &schema.RepairState{Copies: &schema.CopyState{Intact: schema.PartitionSet{0, 2}}}, copyUnknown},
		{"intact", &schema.RepairState{Sync: running, Copies: &schema.CopyState{Intact: schema.PartitionSet{0, 2}}}, copyIntact},
		{"not intact", &schema.RepairState{Sync: running, Copies: &schema.CopyState{Intact: schema.PartitionSet{2}}}, copyNotIntact},
	} {
		if got := classifyCopy(c.report, 9); got != c.want {
			t.Errorf("%s: got %d, want %d", c.name, got, c.want)
		}
	}
}
