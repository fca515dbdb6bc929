package doctor

import (
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

func setSettings(s *State, node string, settings schema.Settings) {
	report := s.Repairs[node]
	report.Settings = settings
	s.Repairs[node] = report
}

func TestExactlyTheSharedSettingsAreCompared(t *testing.T) {
	for _, d := range setting.All {
		s := healthyState()
		setSettings(&s, "n1", schema.Settings{Shared: setting.Values{d.Name: "0"}})
		setSettings(&s, "n2", schema.Settings{Shared: setting.Values{d.Name: "1"}})
		first := Examine(s, now)[0]
		if warns := d.Risk != "" && strings.HasSuffix(first.Text, d.Name+" is 0 on n1 and 1 on n2"); warns != (d.Scope == setting.Shared) {
			t.Errorf("%s is %s: %v", d.Name, d.Scope, first)
		}
	}
}

func TestEachMistakeHasOneFinding(t *testing.T) {
	for want, makeMistake := range map[string]func(*State){
		"other-default-n: reads may miss writes": func(s *State) {
			setSettings(s, "n1", schema.Settings{Shared: setting.Values{"default-n": "3"}})
			setSettings(s, "n2", schema.Settings{Shared: setting.Values{"default-n": "5"}})
		},
		"settings-differ: n2 refuses some requests (why)": func(s *State) { setSettings(s, "n2", schema.Settings{Refusals: []string{"why"}}) },
		"setting-ignored: n2 ignores its setting zone": func(s *State) {
			setSettings(s, "n2", schema.Settings{Ignored: []schema.IgnoredSetting{{Name: "zone", Configured: "east"}}})
		},
		"zone-missing: n2 has no zone": func(s *State) { s.Nodes[0].Zone, s.Nodes[0].Weight, s.Nodes[1].Weight = "east", 1, 1 },
		"is 0.5 on n2 and 0.6 on n1":   func(s *State) { s.Nodes[0].Release, s.Nodes[1].Release = "0.6", "0.5" },
		"(East_A on n2 and east-a on n1)": func(s *State) {
			s.Nodes[0].Zone, s.Nodes[1].Zone, s.Nodes[0].Weight, s.Nodes[1].Weight = "east-a", "East_A", 1, 1
		},
		"disk-volatile: the data directory of n2": func(s *State) { s.Repairs["n2"].Machine.DiskInMemory = true },
		"memory: the memory limit of n2 is too low": func(s *State) {
			s.Repairs["n2"].Machine.MemoryLimit = schema.MemoryLimit{Bytes: 4, Needed: 5}
		},
		"memory: the memory limit of n2 is too high": func(s *State) {
			s.Repairs["n2"].Machine.MemoryLimit = schema.MemoryLimit{Bytes: 4, Available: 3}
		},
		"node-late: n2 has paused 4 times": func(s *State) {
			once, often := s.Repairs["n1"].Machine, s.Repairs["n2"].Machine
			once.Pauses, once.Paused, often.Pauses, often.Paused = 1, 30, 4, 3
		},
		"513 MB are free on its disk, and it needs 537 MB": func(s *State) {
			m := s.Repairs["n2"].Machine
			s.Nodes[1].Store, m.DiskFree, m.DiskMinimum, m.DiskResume = "full", 513e6, 488e6, 537e6
		},
	} {
		s := healthyState()
		makeMistake(&s)
		if found := Examine(s, now); len(found) != 2 || !strings.Contains(string(found[0].Row)+": "+found[0].Text, want) {
			t.Errorf("got %v, want only %q", found, want)
		}
	}
}

func TestDevelopmentClusterMayBeInMemory(t *testing.T) {
	s := healthyState()
	m := s.Repairs["n2"].Machine
	m.DiskInMemory, m.Development = true, true
	if found := Examine(s, now); slices.ContainsFunc(found, func(f Finding) bool { return f.Level != OK }) {
		t.Errorf("got %v, want no problem", found)
	}
}

func TestNormalizeZone(t *testing.T) {
	for name, want := range map[string]string{" US_East-1a": "useast1a", "rack 1.11": "rack1-11", "rack-11-1": "rack11-1"} {
		if got := normalizeZone(name); got != want {
			t.Errorf("%q: got %q, want %q", name, got, want)
		}
	}
}
