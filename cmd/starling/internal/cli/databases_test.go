package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func startRedisNode(t *testing.T) *backupCluster {
	t.Helper()
	return startBackupNodes(t, 1, node.RepairOptions{}, func(c *node.Config) {
		c.Defaults.N = 1
	})
}

var databaseRemedy = regexp.MustCompile(`starling (bucket set .*) \(changing the policy discards siblings\)`)

func TestUnusableDatabaseIsReported(t *testing.T) {
	t.Parallel()
	for _, flags := range []string{"--ttl=1h", "--policy=lww", "--w=local_quorum"} {
		c := startRedisNode(t)
		r := c.try("bucket", "set", "redis-8~one", flags)
		remedy := databaseRemedy.FindStringSubmatch(r.err)
		if r.code != 0 || remedy == nil {
			t.Fatalf("%s: %+v", flags, r)
		}
		if err := c.redis[1].Get(t.Context(), "k").Err(); err == nil || !strings.Contains(err.Error(), remedy[0]) {
			t.Errorf("%s: GET fails with %v", flags, err)
		}
		if r := c.try("doctor"); !strings.Contains(strings.ToLower(r.out), "ok    note that redis database 8 refuses commands") {
			t.Errorf("%s: doctor: %+v", flags, r)
		}
		for _, command := range []string{"bucket set jobs~one", remedy[1]} {
			if r := c.try(strings.Fields(command)...); r.code != 0 || r.err != "" {
				t.Errorf("%s: %s: %+v", flags, command, r)
			}
		}
		c.do("RPUSH", "list", "x")
	}
}

// The manual's commands make a database with several key groups one group, and its clients need not reconnect.
func TestMoveDatabaseToOneGroup(t *testing.T) {
	t.Parallel()
	c := startRedisNode(t)
	c.do("SET", "a", "1")
	c.do("SET", "b", "2")
	if err := c.redis[0].MGet(t.Context(), "a", "b").Err(); !strings.HasPrefix(fmt.Sprint(err), "CROSSSLOT") {
		t.Errorf("before the move, MGET fails with %v", err)
	}
	c.run("bucket", "set", "redis-0~one", "--policy=lww", "--home", "--reap-after=5m")
	c.run("bucket", "copy", "redis-0~slot", "redis-0~one")
	c.run("bucket", "delete", "redis-0~slot", "--with-keys", "--yes")
	if got, err := c.redis[0].MGet(t.Context(), "a", "b").Result(); fmt.Sprint(got) != "[1 2]" {
		t.Errorf("after the move, MGET returns %v, %v", got, err)
	}
}

// writeHook is a writer that passes each write to a function.
type writeHook func(text string)

func (h writeHook) Write(p []byte) (int, error) {
	h(string(p))
	return len(p), nil
}

func TestUnknownSlotBucketIsReportedAndRetried(t *testing.T) {
	t.Parallel()
	c := startRedisNode(t)
	c.run("bucket", "set", "jobs~one", "--policy=lww", "--home")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for name, command := range map[string]string{"a~slot": "bucket copy a~slot jobs~one", "b~slot": "delete b~slot --prefix=k --yes"} {
		var notes string
		env := &base.Env{Stdout: io.Discard, Getenv: os.Getenv, Now: time.Now, Stderr: writeHook(func(text string) {
			notes += text
			c.run("bucket", "set", name, "--policy=lww", "--home")
		})}
		code := run(ctx, env, append(strings.Fields(command), "--endpoint="+c.configs[0].Listen))
		if code != 0 || !strings.HasPrefix(notes, "retrying for up to 2 minutes: this node does not know bucket "+name) {
			t.Errorf("%s: exit %d, %s", command, code, notes)
		}
	}
}

func TestRemediesForWrongNames(t *testing.T) {
	t.Parallel()
	c := startRedisNode(t)
	c.do("SET", "k", "v")
	c.run("bucket", "set", "redis-1~one", "--policy=lww", "--home")
	c.run("backup", "create", c.repository)
	wrongSecret := filepath.Join(t.TempDir(), "secret")
	c.check(os.WriteFile(wrongSecret, []byte(strings.Repeat("0123456789abcdef", 4)), 0o600))
	for _, want := range []struct {
		command, text string
		code          int
	}{
		{"backup restore " + c.repository + " --database=0 --into=redis-1~slot", ": use --into redis-1~one\n", base.ExitUsage},
		{"status --secret-file=" + wrongSecret, "starling: the cluster secret differs", base.ExitNoResponse},
		{"get b/k --attempts=1 --secret-file=" + wrongSecret, "secret, it differs", base.ExitNoResponse},
	} {
		if r := c.try(strings.Fields(want.command)...); r.code != want.code || !strings.Contains(r.err, want.text) {
			t.Errorf("%s: %+v, want exit code %d and %q", want.command, r, want.code, want.text)
		}
	}
}
