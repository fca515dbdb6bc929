package cli

import (
	"strings"
	"testing"

	"github.com/starling-kv/starling/node"
)

func TestIndexCommands(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	expectIndex := func(output string) {
		t.Helper()
		if !strings.Contains(strings.Join(strings.Fields(output), " "), "age /age number bucket ") {
			t.Errorf("the index is missing:\n%s", output)
		}
	}
	c.run("put", "users/ann", `{"age": 30}`)
	expectIndex(c.run("index", "create", "users", "age", "--json=/age", "--type=number"))
	expectOutcome(t, c.try("index", "create", "users", "age", "--json=/born"), 1, "another definition")
	if r := c.try("doctor", "--rollback"); r.code != 1 || !strings.Contains(r.out, "starling index drop users age") {
		t.Errorf("the doctor allows a rollback: %+v", r)
	}
	c.run("bucket", "set", "copy", "--policy=siblings")
	c.run("bucket", "copy", "users", "copy")
	expectIndex(c.run("index", "list", "copy"))
	c.createBackup()
	c.run("index", "drop", "users", "age")
	if output := c.run("index", "list", "users"); !strings.Contains(output, "no indexes") {
		t.Errorf("after the drop: %s", output)
	}
	c.previewAndRestore("--bucket=users", "--into=restored")
	expectIndex(c.run("index", "list", "restored"))
}
