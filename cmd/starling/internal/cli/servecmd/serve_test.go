package servecmd

import (
	"strings"
	"testing"
	"time"

	"go.uber.org/zap"
)

// Raising the level at run time silences the node's log, but not its audit log.
func TestAuditLogKeepsItsLevel(t *testing.T) {
	var out strings.Builder
	level := zap.NewAtomicLevelAt(zap.InfoLevel)
	log, auditLog, queue := newLoggers(&out, level, "json")
	level.SetLevel(zap.ErrorLevel)
	log.Warn("silenced")
	auditLog.Info("audited")
	level.SetLevel(zap.DebugLevel)
	log.Debug("detail")
	queue.Flush(time.Minute)
	if got := out.String(); strings.Contains(got, "silenced") || !strings.Contains(got, "audited") || !strings.Contains(got, "detail") {
		t.Errorf("the log is %s", got)
	}
}
