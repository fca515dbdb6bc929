package cli

import (
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node"
)

func TestBackupAfterFailedVerifyIsWhole(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.do("set", "k", "v")
	c.createBackup()
	c.zeroFiles(c.listFiles("packs/*"))
	expectOutcome(t, starling(t, "", "backup", "verify", c.repository), 1, "damaged")
	c.createBackup()
	expectOutcome(t, starling(t, "", "backup", "verify", c.repository, "--at=latest"), 0, "no damage found")
}

func TestBackupIgnoresLocalClock(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.do("set", "k", "v")
	env := &base.Env{Now: func() time.Time { return time.Now().Add(time.Hour) }}
	expectOutcome(t, starlingIn(t.Context(), env, "backup", "create", c.repository, "--endpoint="+c.configs[0].Listen), 0, "")
	at := time.Now().Add(2 * time.Second).Format(time.RFC3339)
	expectOutcome(t, starling(t, "", "backup", "get", c.repository, "redis-0~slot/k", "--at="+at), 0, "v")
}
