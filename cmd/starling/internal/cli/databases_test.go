package cli

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/resp"
)

func startRedisNode(t *testing.T, mode resp.Mode) *backupCluster {
	t.Helper()
	return startBackupNodes(t, 1, node.RepairOptions{}, func(c *node.Config) {
		c.Redis.Mode, c.Redis.ReapAfter, c.Defaults.N = mode, 5*time.Minute, 1
	})
}

// expectProperties checks a bucket's policy, home and reap_after.
func (c *backupCluster) expectProperties(name, want string) {
	c.t.Helper()
	b, err := c.client.Bucket(c.t.Context(), name)
	if got := fmt.Sprintf("%s %t %v", b.Policy, b.Home, b.ReapAfter); err != nil || got != want {
		c.t.Errorf("bucket %s has %q (%v), want %q", name, got, err, want)
	}
}

func TestNewDatabaseGetsRedisDefaults(t *testing.T) {
	t.Parallel()
	const database, plain = "lww true 5m0s", "siblings false 0s"
	for mode, cases := range map[resp.Mode]map[string]string{
		resp.StandaloneMode: {
			"redis-0~one --ttl=24h --quota=10GB": database,
			"redis-1~one --policy=lww":           database,
			"redis-2~one --policy=lww --home":    database,
			"redis-3~one --reap-after=0":         "lww true 0s",
			"redis-4~one --reap-after=1h":        "lww true 1h0m0s",
			"redis-5~one --policy=siblings":      plain,
			"redis-9~one --ttl=1h":               plain, // it has a key
			"redis-16~one":                       plain,
			"jobs~one":                           plain,
		},
		resp.NoMode: {
			"redis-0~slot --ttl=1h": database,
			"redis-1~one":           database,
			"redis-2 --policy=lww":  "lww false 5m0s",
			"redis-3 --n=3 --w=1":   "lww false 5m0s",
		},
	} {
		c := startRedisNode(t, mode)
		c.run("put", "redis-9~one/k", "v")
		for args, want := range cases {
			c.run(strings.Fields("bucket set " + args)...)
			c.expectProperties(strings.Fields(args)[0], want)
		}
		c.do("RPUSH", "list", "x")
	}
}

func TestOtherWaysToCreateDatabase(t *testing.T) {
	t.Parallel()
	c := startRedisNode(t, resp.StandaloneMode)
	for name, body := range map[string]string{"redis-1~one": "", "redis-2~one": `{"home": false}`} {
		response, err := base.Send(t.Context(), http.MethodPut, c.nodes[0].AdminURL()+"/buckets/"+name, strings.NewReader(body))
		c.check(err)
		c.check(response.Close())
	}
	c.expectProperties("redis-1~one", "lww true 5m0s")
	c.expectProperties("redis-2~one", "lww false 5m0s")

	c.run("bucket", "set", "cache", "--policy=lww")
	c.run("put", "cache/k", "v")
	file := filepath.Join(t.TempDir(), "cache.jsonl")
	c.check(os.WriteFile(file, []byte(c.run("export", "cache")), 0o600))
	c.run("import", file, "--bucket=redis-3~one")
	c.expectProperties("redis-3~one", "lww true 5m0s")

	c.run("backup", "create", c.repository)
	c.restore("--bucket=cache", "--into=redis-4~one")
	c.expectProperties("redis-4~one", "lww true 0s")
}

func TestUnusableDatabaseIsReported(t *testing.T) {
	t.Parallel()
	for _, mode := range []resp.Mode{resp.NoMode, resp.StandaloneMode} {
		c := startRedisNode(t, mode)
		c.run("bucket", "set", "redis-8~one", "--policy=siblings")
		const remedy, finding = "bucket set redis-8~one --policy lww --home", "Redis database 8 refuses commands"
		if err := c.redis[1].Get(t.Context(), "k").Err(); err == nil || !strings.Contains(err.Error(), remedy) {
			t.Errorf("mode %q: GET fails with %v", mode, err)
		}
		if r := c.try("doctor"); !strings.Contains(r.out, finding) {
			t.Errorf("mode %q: doctor: %+v", mode, r)
		}
		c.run(strings.Fields(remedy)...)
		c.do("RPUSH", "list", "x")
		if r := c.try("doctor"); strings.Contains(r.out, finding) {
			t.Errorf("mode %q: doctor after the remedy: %+v", mode, r)
		}
	}
}

func TestRemediesForWrongNames(t *testing.T) {
	t.Parallel()
	c := startRedisNode(t, resp.StandaloneMode)
	c.do("SET", "k", "v")
	c.run("bucket", "set", "redis-1~one")
	c.run("backup", "create", c.repository)
	wrongSecret := filepath.Join(t.TempDir(), "secret")
	c.check(os.WriteFile(wrongSecret, []byte(strings.Repeat("0123456789abcdef", 4)), 0o600))
	const missing = "redis-0~slot does not exist and has no keys: run starling bucket list to see the buckets\n"
	for _, want := range []struct {
		command, text string
		code          int
	}{
		{"bucket copy redis-0~slot redis-1~one", missing, base.ExitFailure},
		{"bucket delete redis-0~slot --with-keys --yes", missing, base.ExitFailure},
		{"delete redis-0~slot --prefix=a --yes", missing, base.ExitFailure},
		{"bucket copy redis-0~one redis-2~one", "bucket set redis-2~one\n", base.ExitFailure},
		{"backup restore " + c.repository + " --database=0 --into=redis-1~slot", ": use --into redis-1~one\n", base.ExitUsage},
		{"status --secret-file=" + wrongSecret, "starling: the cluster secret differs", base.ExitNoResponse},
		{"get b/k --attempts=1 --secret-file=" + wrongSecret, "secret, it differs", base.ExitNoResponse},
	} {
		if r := c.try(strings.Fields(want.command)...); r.code != want.code || !strings.Contains(r.err, want.text) {
			t.Errorf("%s: %+v, want exit code %d and %q", want.command, r, want.code, want.text)
		}
	}
}
