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

func TestUniqueIndexInCopiesAndRestores(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	const ann, refused = `{"email": "ann"}`, "unique index email forbids"
	for _, name := range []string{"app~tag", "copy~tag", "twins~tag"} {
		c.run("bucket", "set", name, "--home", "--policy=lww")
	}
	c.run("put", "app~tag/{a}ann", ann)
	c.run("index", "create", "app~tag", "email", "--json=/email", "--unique")
	c.run("bucket", "copy", "app~tag", "copy~tag")
	expectOutcome(t, c.try("put", "copy~tag/{a}bob", ann), 1, refused)
	c.run("put", "twins~tag/{a}bob", ann)
	expectOutcome(t, c.try("bucket", "copy", "twins~tag", "copy~tag"), 1, refused)
	expectOutcome(t, c.try("bucket", "copy", "app~tag", "twins~tag"), 1, `"{a}ann" and "{a}bob"`)

	c.createBackup()
	c.run("delete", "app~tag/{a}ann")
	c.run("put", "app~tag/{a}bob", ann)
	expectOutcome(t, c.try("backup", "restore", c.repository, "--bucket=app~tag", "--deleted"), 1, refused)
	c.previewAndRestore("--bucket=app~tag", "--into=restored~tag")
	expectOutcome(t, c.try("put", "restored~tag/{a}bob", ann), 1, refused)

	fresh := startBackupCluster(t, node.RepairOptions{})
	fresh.run("backup", "restore", c.repository)
	expectOutcome(t, fresh.try("put", "app~tag/{a}bob", ann), 1, refused)
	fresh.run("backup", "restore", c.repository)
}

func TestPlainRestoreIntoUniqueIndex(t *testing.T) {
	t.Parallel()
	c, fresh := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	c.run("bucket", "set", "app~tag", "--home", "--policy=lww")
	c.run("index", "create", "app~tag", "email", "--json=/email", "--unique")
	for _, key := range []string{"{a}ann", "{b}", "{b}bob", "{b}erased", "{c}cid"} {
		c.run("put", "app~tag/"+key, `{"email": "`+key+`"}`)
	}
	c.createBackup()
	fresh.repository = c.repository
	fresh.restore("--bucket=app~tag", "--prefix={a}") // creates the index
	fresh.run("put", "app~tag/{b}erased", "{}")
	fresh.run("delete", "app~tag/{b}erased")
	fresh.run("put", "app~tag/{c}rival", `{"email": "{c}cid"}`)
	if got := fresh.previewAndRestore("--bucket=app~tag", "--key={b}bob"); got.RestoreResult.Restored != 1 {
		t.Errorf("one key: %+v", got)
	}
	expectOutcome(t, fresh.try("backup", "restore", c.repository), 1, "1 record was not restored: change the keys that hold")
	fresh.run("delete", "app~tag/{c}rival")
	fresh.restore()
	if got := strings.Join(strings.Fields(fresh.run("list", "app~tag")), " "); got != "{a}ann {b} {b}bob {c}cid" {
		t.Errorf("the bucket has %s", got)
	}
	expectOutcome(t, fresh.try("put", "app~tag/{b}twin", `{"email": "{b}bob"}`), 1, "unique index email forbids")

	c.run("put", "app~tag/{a}ann", `{"email": "newer"}`)
	c.createBackup()
	expectOutcome(t, fresh.try("backup", "restore", c.repository), 1, "starling index drop")
	fresh.run("index", "drop", "app~tag", "email")
	fresh.restore()
	expectOutcome(t, fresh.try("put", "app~tag/{a}twin", `{"email": "newer"}`), 1, "unique index email forbids")
}
