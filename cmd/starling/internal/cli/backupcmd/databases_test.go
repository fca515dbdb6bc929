package backupcmd

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/setting"
	"github.com/starling-kv/starling/node/api/schema"
)

func TestCheckDatabaseBucket(t *testing.T) {
	for _, c := range []struct{ mode, named, bucket, policy, want string }{
		{"standalone", "", "redis-1~slot", "lww", ""},
		{"standalone", "", "redis-1", "lww", ""},
		{"standalone", "", "redis-1~one", "lww", ""},
		{"standalone", "", "redis-1-old~slot", "lww", ""},
		{"standalone", "jobs~one", "redis-1~slot", "lww", ""},
		{"standalone", "jobs~one", "jobs~one", "siblings", "siblings"},
		{"cluster", "", "redis-0~one", "lww", "--into redis-0~slot"},
		{"cluster", "", "redis-1~slot", "lww", "only database 0"},
		{"", "", "redis-1", "lww", ""},
	} {
		settings := setting.Values{"redis-mode": c.mode, "redis-buckets": c.named}
		err := checkDatabaseBucket(settings, schema.Bucket{Bucket: c.bucket, Policy: c.policy}, true)
		if (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
