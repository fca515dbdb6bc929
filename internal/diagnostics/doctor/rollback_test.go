package doctor

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestExamineRollback(t *testing.T) {
	for _, c := range []struct {
		level  Level
		want   string
		report schema.RepairState
	}{
		{OK, "nothing", schema.RepairState{Quarantined: 1}},
		{OK, "nothing", schema.RepairState{Links: []schema.LinkState{{State: "active"}}}},
		{Fail, "n2 refuses writes", schema.RepairState{LostFile: "MANIFEST"}},
	} {
		s := healthyState()
		s.Repairs["n2"] = c.report
		found := ExamineRollback(s, now)
		isCleared := found[len(found)-1].Level == OK
		if f := found[0]; f.Level != c.level || !strings.Contains(f.String()+f.Command, c.want) || isCleared == (c.level == Fail) {
			t.Errorf("got %v, want %v with %q", found, c.level, c.want)
		}
	}
}

func TestOnlyMembersMustReportBeforeRollback(t *testing.T) {
	s := healthyState()
	killNode(&s, 2)
	for _, isMember := range []bool{true, false} {
		s.Nodes[2].Member = isMember
		if found := ExamineRollback(s, now); BlocksRollback(found) != isMember {
			t.Errorf("member %v: got %v", isMember, found)
		}
	}
}
