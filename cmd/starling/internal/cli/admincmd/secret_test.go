package admincmd

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

// TestSecretStates checks the advice at each stage of a secret rotation in a two-node cluster.
func TestSecretStates(t *testing.T) {
	now := time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC)
	later := now.Add(40 * 24 * time.Hour)
	old, next := schema.Secret{ID: "old"}, schema.Secret{ID: "next"}
	used := func(s schema.Secret) schema.Secret { s.Used = true; return s }
	until := func(s schema.Secret, at time.Time) schema.Secret { s.Until = &at; return s }
	node := func(name string, secrets ...schema.Secret) schema.Secrets {
		return schema.Secrets{Node: name, Secrets: secrets}
	}
	for _, tt := range []struct {
		name         string
		reported     []schema.Secrets
		unresponsive []string
		want         map[string]string
		canGo        string
	}{
		{
			"no rotation",
			[]schema.Secrets{node("n1", used(old)), node("n2", used(old))},
			nil,
			map[string]string{"old": "in use"},
			"",
		},
		{
			"one node has the new secret",
			[]schema.Secrets{node("n1", next, used(old)), node("n2", used(old))},
			nil,
			map[string]string{"old": "in use", "next": "write it into the file of n2"},
			"",
		},
		{
			"the new secret is listed second",
			[]schema.Secrets{node("n1", used(old), next), node("n2", used(old), next)},
			nil,
			map[string]string{"old": "in use", "next": "not in use: to use it, write it above the others"},
			"next",
		},
		{
			"both have it",
			[]schema.Secrets{node("n1", next, used(old)), node("n2", next, used(old))},
			nil,
			map[string]string{"old": "in use", "next": "about to be used"},
			"",
		},
		{
			"one uses it",
			[]schema.Secrets{node("n1", used(next), until(old, later)), node("n2", next, used(old))},
			nil,
			map[string]string{"old": "keep it: it is in use", "next": "keep it: it is in use"},
			"",
		},
		{
			"both use it",
			[]schema.Secrets{node("n1", used(next), until(old, now)), node("n2", used(next), until(old, later))},
			nil,
			map[string]string{"old": "keep it until 2027-01-01: it signed contexts that clients hold", "next": "in use"},
			"",
		},
		{
			"its contexts have expired",
			[]schema.Secrets{node("n1", used(next), until(old, now)), node("n2", used(next), old)},
			nil,
			map[string]string{"old": "take it out of all files", "next": "in use"},
			"old",
		},
		{
			"one does not answer",
			[]schema.Secrets{node("n1", used(next), until(old, now))},
			[]string{"n2"},
			map[string]string{"old": "wait for n2", "next": "wait for n2"},
			"",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for _, s := range mergeSecretStates(tt.reported, tt.unresponsive, now) {
				if s.Next != tt.want[s.ID] || s.CanGo != (s.ID == tt.canGo) {
					t.Errorf("%s: %q, can go: %v; want %q", s.ID, s.Next, s.CanGo, tt.want[s.ID])
				}
			}
		})
	}
}
