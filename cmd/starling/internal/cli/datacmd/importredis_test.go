package datacmd

import (
	"crypto/x509"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

func TestResolveRedisTarget(t *testing.T) {
	for _, tt := range []struct {
		to     string
		caller base.Caller
		want   string
	}{
		{"", base.Caller{}, "redis://127.0.0.1:8751/3"},
		{"node:7000/8", base.Caller{}, "redis://node:7000/8"},
		{"redis://localhost", base.Caller{Token: "t"}, "redis://localhost:6379/3"},
		{"redis://node", base.Caller{Token: "t"}, "rediss://node:6379/3"},
		{"redis://localhost", base.Caller{RootCAs: x509.NewCertPool()}, "rediss://localhost:6379/3"},
	} {
		c := ImportCmd{Redis: redisImportFlags{To: tt.to}}
		if got, err := c.resolveTarget(tt.caller, 3); err != nil || got.String() != tt.want || got.Password != tt.caller.Token {
			t.Errorf("--to %q: got %v, %v; want %s with the caller's token", tt.to, got, err, tt.want)
		}
	}
	c := ImportCmd{ClusterFlags: base.ClusterFlags{Endpoint: []base.NodeURL{"http://node:8701"}}}
	if got, err := c.resolveTarget(base.Caller{}, 0); err == nil {
		t.Errorf("--endpoint without --to: got %v, want an error", got)
	}
}
