package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestExpiringTokensAreReportedOnce(t *testing.T) {
	s := healthyState()
	tokens := []schema.ExpiringToken{{Name: "st_1", Label: "shop", Until: now.Add(72 * time.Hour)}, {Name: "st_2", Until: now.Add(-time.Hour)}}
	for i, n := range s.Nodes {
		report := s.Repairs[n.Name]
		report.ExpiringTokens = tokens[:i]
		s.Repairs[n.Name] = report
	}
	got := Examine(s, now)
	if len(got) != 3 || !strings.HasPrefix(got[0].String(), "WARN  the access token st_1 (shop) is in use and expires in 3 days") ||
		!strings.HasPrefix(got[1].String(), "WARN  the access token st_2 expired 1 h ago") {
		t.Errorf("got %v", got)
	}
}
