package cli

import (
	"context"
	"errors"
	"io"
	"log"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/node"
)

func TestServeExitsDespiteStalledLog(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Chdir(t.TempDir())
	unread, stderr := io.Pipe()
	defer unread.Close()
	env := &base.Env{Stdout: stderr, Stderr: stderr, Now: time.Now, Getenv: func(string) string { return "" }}
	env.StartNode = func(_ context.Context, cfg node.Config, l *zap.Logger) (base.RunningNode, error) {
		for range 20000 {
			l.Info("a line that fills the queue")
		}
		cfg.AuditLog.Info("admin action")
		log.Print("a library's line")
		if drops, _ := cfg.LogQueue.Status(); drops.Ordinary == 0 || drops.Audit != 0 {
			t.Errorf("dropped %+v", drops)
		}
		return nil, errors.New("the last line")
	}
	exited := make(chan int, 1)
	go func() { exited <- run(t.Context(), env, []string{"serve"}) }()
	select {
	case code := <-exited:
		if code != base.ExitFailure {
			t.Errorf("exit code %d", code)
		}
	case <-time.After(time.Minute):
		t.Error("serve waits for the reader of its log")
	}
}
