package doctor

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestUnverifiedIndexIsReportedOnce(t *testing.T) {
	s := healthyState()
	for name := range s.Repairs {
		s.Repairs[name].Machine.Unverified = map[string][]schema.Index{"app~tag": {{Name: "id", JSON: "/user id", Type: "number"}}}
	}
	got := Examine(s, now)
	if len(got) != 2 || got[0].Level != Warn || !strings.HasSuffix(got[0].Remedy, " id --json '/user id' --type number --unique") {
		t.Errorf("got %v", got)
	}
}
