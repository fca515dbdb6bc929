package doctor

import (
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestExamineRollback(t *testing.T) {
	withSetting := func(name, source, value string) schema.RepairState {
		settings := []schema.NewSetting{{Name: name, Source: source, Value: value}}
		return schema.RepairState{Rollback: schema.Rollback{ConfigFile: "a b", Settings: settings}}
	}
	for _, c := range []struct {
		level  Level
		want   string
		report schema.RepairState
	}{
		{OK, "nothing", schema.RepairState{Quarantined: 1}},
		{OK, "nothing", schema.RepairState{Rollback: schema.Rollback{WasLinked: true}}},
		{Fail, "n2 has quarantined", schema.RepairState{Quarantined: 1, Rollback: schema.Rollback{WasLinked: true}}},
		{Fail, "n2 refuses writes", schema.RepairState{LostFile: "MANIFEST"}},
		{Fail, "inactive: start n3", schema.RepairState{Links: []schema.LinkState{{State: "removing", Reason: "start n3"}}}},
		{Fail, "n2 is a standby", schema.RepairState{Rollback: schema.Rollback{IsStandby: true}}},
		{Fail, "settings of n2 could not be checked", schema.RepairState{Rollback: schema.Rollback{IsConfigInvalid: true}}},
		{Fail, `link remove -- "-b" "p"`, schema.RepairState{Links: []schema.LinkState{{Bucket: "-b", Peer: "p", State: "adding"}}}},
		{Fail, "--force", schema.RepairState{Links: []schema.LinkState{{State: "active", Obstacle: "unreachable"}}}},
		{Fail, `standby\W*=/d' "a b"`, withSetting("standby", schema.SourceFile, "")},
		{Fail, "--redis-sentinel, which 0.5 refuses: point Sentinel", withSetting("redis-sentinel", schema.SourceFlag, "")},
		{Fail, "1:2 of the variable", withSetting("advertise-ports", schema.SourceVariable, "1:2")},
		{Warn, "STARLING_REDIS_SENTINEL, which 0.5 ignores", withSetting("redis-sentinel", schema.SourceVariable, "")},
		{Warn, "b has a quota", schema.RepairState{Machine: &schema.Machine{Quotas: []schema.QuotaState{{Bucket: "b"}}}}},
		{Warn, "continuous backup", schema.RepairState{Backup: &schema.BackupInfo{Point: &now}}},
		{Warn, "a restore", schema.RepairState{Rollback: schema.Rollback{IsRestoring: true}}},
		{Warn, "migrated", schema.RepairState{Rollback: schema.Rollback{IsMigrating: true}}},
		{Warn, "traces", schema.RepairState{Rollback: schema.Rollback{ExportsTraces: true}}},
	} {
		s := healthyState()
		s.OldestRelease, s.Repairs["n2"] = "0.6", c.report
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
