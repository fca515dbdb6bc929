package doctor

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestExamineRollback(t *testing.T) {
	declared := setting.All
	t.Cleanup(func() { setting.All = declared })
	setting.All = append([]setting.Declaration{{Name: "new-limit", Since: release.Current}}, declared...)
	withSetting := func(name, source, value string) schema.RepairState {
		settings := []schema.NewSetting{{Name: name, Source: source, Value: value}}
		return schema.RepairState{Rollback: schema.Rollback{ConfigFile: "a b", Settings: settings}}
	}
	for _, c := range []struct {
		level  Level
		want   string
		report schema.RepairState
	}{
		{OK, "nothing", schema.RepairState{Quarantined: 1, Rollback: schema.Rollback{WasLinked: true, IsStandby: true}}},
		{OK, "nothing", schema.RepairState{Links: []schema.LinkState{{State: "active"}}}},
		{OK, "nothing", withSetting("scrub-every", schema.SourceVariable, "7d")}, // as release 0.8 reports
		{OK, "nothing", withSetting("advertise-ports", schema.SourceVariable, "1:2")},
		{Fail, "n2 refuses writes", schema.RepairState{LostFile: "MANIFEST"}},
		{Fail, "settings of n2 could not be checked", schema.RepairState{Rollback: schema.Rollback{IsConfigInvalid: true}}},
		{Fail, `new-limit\W*=/d' "a b"`, withSetting("new-limit", schema.SourceFile, "")},
		{Fail, "--new-limit, which 0.8 refuses", withSetting("new-limit", schema.SourceFlag, "")},
		{Warn, "STARLING_NEW_LIMIT, which 0.8 ignores", withSetting("new-limit", schema.SourceVariable, "")},
	} {
		s := healthyState()
		s.Repairs["n2"] = c.report
		found := ExamineRollback(s, now, strconv.Quote)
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
		if found := ExamineRollback(s, now, strconv.Quote); BlocksRollback(found) != isMember {
			t.Errorf("member %v: got %v", isMember, found)
		}
	}
}
