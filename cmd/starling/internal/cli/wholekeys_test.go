package cli

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

// saveExport writes an export with the given lines, and returns its path.
func (c *backupCluster) saveExport(lines ...string) string {
	const header = `{"type":"header","format":"starling-export","version":1,"bucket":"b"}`
	path := filepath.Join(c.t.TempDir(), "b.jsonl")
	c.check(os.WriteFile(path, []byte(header+"\n"+strings.Join(lines, "\n")+"\n"+`{"type":"end"}`+"\n"), 0o600))
	return path
}

// formatSet returns the lines of the key k, which holds a set.
func formatSet(parts, membersPerPart, padding int) (lines []string) {
	for part := range parts {
		members := make([]string, membersPerPart)
		for i := range members {
			members[i] = fmt.Sprintf(`"%d-%d%s"`, part, i, strings.Repeat("x", padding))
		}
		lines = append(lines, fmt.Sprintf(`{"key":"k","type":"set","part":%d,"members":[%s]}`, part, strings.Join(members, ",")))
	}
	return lines
}

// The key's lines fill three requests, and follow another expired key.
func TestImportOfKeyWhoseFirstLinesHaveExpired(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	const expired = `"expires":"2020-01-01T00:00:00Z"`
	lines := append(make([]string, 0, 121), `{"key":"a","type":"value","values":[{"data":"a",`+expired+`}]}`)
	for i := range 120 {
		lines = append(lines, fmt.Sprintf(`{"key":"k","type":"value","part":%d,"index":%[1]d,"values":[{"data":"v",%s}]}`, i, expired))
	}
	for _, test := range []struct{ lastLine, counts, want string }{
		{``, "0, expired: 2", `"values":[{"data":"old"}]`},
		{`{"key":"k","type":"value","part":120,"index":120,"values":[{"data":"new"}]}`, "1, expired: 1", `"values":[{"data":"new"}]`},
		{`{"key":"k","type":"set","part":120,"members":["new"]}`, "1, expired: 1", `"members":["new"]`},
	} {
		c.run("import", c.saveExport(`{"key":"k","type":"value","values":[{"data":"old"}]}`))
		out := c.run("import", c.saveExport(append(slices.Clip(lines), test.lastLine)...), "--non-atomic")
		got := c.exportLines("b")
		if !strings.Contains(out, "into b: "+test.counts) || !strings.Contains(got, test.want) || strings.Count(got, `"key"`) != 1 {
			t.Errorf("the import printed %q and left\n%s\nwant %s and only %s", out, got, test.counts, test.want)
		}
	}
}

func TestBulkWritesShowNoPartOfKey(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	hugeValue := fmt.Sprintf(`{"key":"k","type":"value","values":[{"data":"%s"}]}`, strings.Repeat("x", 3<<20))
	for name, k := range map[string]struct {
		lines      []string
		property   string
		needsParts bool
	}{
		"small-set":    {lines: formatSet(2, 300, 0), property: "--policy=lww"},
		"huge-value":   {lines: []string{hugeValue}, property: "--ttl=1h"},
		"large-set":    {lines: formatSet(2, 600, 0), property: "--policy=lww", needsParts: true},
		"large-homed":  {lines: formatSet(6, 250, 1500), property: "--home", needsParts: true},
		"two-siblings": {[]string{`{"key":"k","type":"value","values":[{"data":"1"},{"data":"2"}]}`}, "--policy=siblings", true},
	} {
		file := c.saveExport(k.lines...)
		c.run("bucket", "set", name, k.property)
		c.run("import", file, "--bucket="+name, "--non-atomic")
		want := c.exportLines(name)
		c.createBackup()
		for tool, command := range map[string]string{
			"imported": "import " + file + " --bucket=TO", "copied": "bucket copy " + name + " TO",
			"filled":   "bucket copy " + name + " TO --missing",
			"restored": "backup restore " + c.repository + " --bucket=" + name + " --into=TO",
		} {
			to := name + "-" + tool
			if tool == "filled" && name == "two-siblings" { // --missing never copies siblings
				continue
			}
			c.run("bucket", "set", to, k.property)
			if tool == "imported" || tool == "copied" {
				c.run("put", to+"/k", "old")
			}
			before, args := c.exportLines(to), strings.Fields(strings.Replace(command, "TO", to, 1))
			if k.needsParts {
				if r := c.try(args...); r.code == 0 || !strings.Contains(r.out+r.err, "--non-atomic") || c.exportLines(to) != before {
					t.Errorf("%s: the key must be refused, and stay unchanged: %.500v", to, r)
				}
				args = append(args, "--non-atomic")
			}
			if c.run(args...); c.exportLines(to) != want {
				t.Errorf("%s has %.300s, want %.300s", to, c.exportLines(to), want)
			}
		}
	}
}

func TestImportRefusesKeyThatSpansRequests(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	lines := formatSet(60, 1, 0)
	file := c.saveExport(lines...)
	expectOutcome(t, c.try("import", file), base.ExitUsage, "--non-atomic")
	response, err := http.Post("http://"+c.configs[0].Listen+"/v1/import/b", "", strings.NewReader(lines[1]))
	c.check(err)
	if c.check(response.Body.Close()); response.StatusCode != http.StatusBadRequest {
		t.Errorf("a later part of a key gets the status %d", response.StatusCode)
	}
	expectOutcome(t, c.try("set", "count", "b/k"), 0, "0")
	c.run("import", file, "--non-atomic")
	expectOutcome(t, c.try("set", "count", "b/k"), 0, "60")
}

func TestCopyMissingRevivesNoKey(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	ctx, target := t.Context(), c.redis[1]
	c.check(target.Set(ctx, "own", "v", 0).Err())
	c.run("bucket", "set", "redis-8~one", "--reap-after=1h")
	c.run("bucket", "set", "old", "--policy=lww", "--home")
	c.run("bucket", "set", "plain", "--policy=lww")
	c.run("import", c.saveExport(formatSet(2, 750, 0)...), "--bucket=old") // DEL removes so large a set with a single record
	c.runLines("put old/value v", "put old/kept v", "set add old/small a")
	for _, to := range []string{"redis-8~one", "plain"} {
		c.run("bucket", "copy", "old", to, "--non-atomic")
	}
	c.check(target.Del(ctx, "k", "value").Err())
	c.check(target.SRem(ctx, "small", "a").Err())
	c.runLines("delete plain/k --items", "delete plain/value", "set remove plain/small a", "put old/late v")
	// A miss leaves nothing that could pass for a tombstone.
	target.Get(ctx, "late")
	target.LPop(ctx, "late")
	c.try("get", "plain/late")
	for _, to := range []string{"redis-8~one", "plain"} {
		expectOutcome(t, c.try("bucket", "copy", "old", to, "--missing"), 0, "copied 1, already present 1, skipped as deleted in the target 3,")
		if got := strings.Fields(strings.Replace(c.run("list", to), "own", "", 1)); len(got) != 2 {
			t.Errorf("%s has the keys %v, want kept and late", to, got)
		}
	}

	// These buckets may have forgotten a delete.
	c.runLines("bucket set brief --policy=lww --reap-after=1s", "put implicit/own v", "put few/k v")
	c.run("put", "implicit/gone", "v")
	c.runLines("delete implicit/gone", "put few/gone v")
	expectOutcome(t, c.try("bucket", "copy", "few", "implicit", "--missing"), 1, "--maybe-deleted")
	expectOutcome(t, c.try("get", "implicit/k"), base.ExitNotFound, "")
	expectOutcome(t, c.try("bucket", "copy", "few", "implicit", "--missing", "--maybe-deleted"), 0, "copied 1,")
	expectOutcome(t, c.try("get", "implicit/gone"), base.ExitNotFound, "")
	count := 0
	c.await("a copy to the bucket with reap_after=1s is refused", func() bool {
		count++
		c.run("put", fmt.Sprint("few/new", count), "v")
		return strings.Contains(c.try("bucket", "copy", "few", "brief", "--missing").out, "--maybe-deleted")
	})
}
