package doctor

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestExamineAccessUpgrade(t *testing.T) {
	for _, c := range []struct {
		release, client, admin string
		policy                 access.Policy
		want                   string // empty if there must be no finding
	}{
		{"0.8", "192.0.2.1:8701", "127.0.0.1:8801", access.LocalOnly, "WARN  other machines can reach n1"},
		{"0.8", "db.example.com:8701", "", "", "--secret-file"},
		{"0.8", "127.0.0.1:8701", "[::]:8801", access.LocalOnly, "WARN"},
		{"0.8", "localhost:8701", "[::1]:8801", access.LocalOnly, "ok    the nodes listen only on loopback"},
		{"0.8", "192.0.2.1:8701", "", access.Open, "ok    the cluster was opened"},
		{"0.8", "192.0.2.1:8701", "", access.Closed, ""},
		{"0.9", "192.0.2.1:8701", "", access.LocalOnly, ""},
	} {
		n := schema.Node{Name: "n1", Alive: true, Release: c.release, ClientAddr: c.client, AdminAddr: c.admin}
		found := ExamineAccessUpgrade(schema.Cluster{Nodes: []schema.Node{n}}, c.policy, nil)
		if (len(found) == 0) != (c.want == "") || len(found) > 0 && !strings.Contains(found[0].String(), c.want) {
			t.Errorf("%+v: got %v", c, found)
		}
	}
}

func TestRollbackWarnsOfStrangers(t *testing.T) {
	s := healthyState()
	s.Nodes[0].ClientAddr = "192.0.2.1:8701"
	for _, policy := range []access.Policy{access.LocalOnly, access.Closed, access.Open} {
		s.Access = string(policy)
		if found := ExamineRollback(s, now); (found[0].Level == Warn) != (policy == access.LocalOnly) {
			t.Errorf("%s: got %v", policy, found)
		}
	}
}

func TestNoteChangedFeatures(t *testing.T) {
	for sample, want := range map[string]string{
		`starling_http_requests_total{code="412",method="PUT",route="/kv/"} 3`:            "conditional writes",
		`starling_http_requests_total{code="201",method="POST",route="/tokens/derive"} 1`: "derive tokens",
		`starling_traces_exported_total 1.5e+06`:                                          "export traces",
		`starling_http_requests_total{code="412",method="GET",route="/kv/"} 3`:            "",
		`starling_traces_exported_total 0`:                                                "",
	} {
		found := NoteChangedFeatures([]string{"", "starling_backup_whole 1\n" + sample + "\n"})
		if (len(found) == 0) != (want == "") || len(found) > 0 && !strings.Contains(found[0].Text, want) {
			t.Errorf("%s: got %v", sample, found)
		}
	}
}
