package servecmd

import (
	"bytes"
	"io"
	stdlog "log"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/internal/diagnostics/logqueue"
)

const (
	// exitFlushTimeout is how long an exiting process waits for the reader of its log.
	exitFlushTimeout = time.Second
	// libraryFlushTimeout is the same for a line from Go's standard logger. Badger exits right after such a line, but
	// other libraries carry on.
	libraryFlushTimeout = 50 * time.Millisecond
)

// newLoggers returns the node's logger, which follows changes of the level, and the logger for its audit log. The
// audit log also keeps everything that the initial level allows, so that an admin cannot silence it at run time.
// Both write to out through the returned queue.
func newLoggers(out io.Writer, level zap.AtomicLevel, format string) (log, auditLog *zap.Logger, queue *logqueue.Queue) {
	cfg := zap.NewProductionEncoderConfig()
	cfg.EncodeTime = zapcore.RFC3339NanoTimeEncoder
	cfg.EncodeDuration = zapcore.StringDurationEncoder
	encoder := zapcore.NewJSONEncoder(cfg)
	if format == "console" {
		cfg.EncodeLevel = zapcore.CapitalLevelEncoder
		encoder = zapcore.NewConsoleEncoder(cfg)
	}
	newLogger := func(w io.Writer, enabled zapcore.LevelEnabler) *zap.Logger {
		return zap.New(zapcore.NewCore(encoder, zapcore.AddSync(w), enabled))
	}
	queue = logqueue.New(out, func(d logqueue.Drops) []byte {
		var line bytes.Buffer
		newLogger(&line, zap.WarnLevel).Warn("log lines were dropped, because standard error did not accept them",
			zap.Uint64("lines", d.Ordinary), zap.Uint64("audit_lines", d.Audit))
		return line.Bytes()
	})
	initial := level.Level()
	audited := zap.LevelEnablerFunc(func(l zapcore.Level) bool { return initial.Enabled(l) || level.Enabled(l) })
	log, _ = background.Attach(newLogger(queue.Writer(logqueue.Ordinary), level)) // the trace exporter starts before the node
	return log, newLogger(queue.Writer(logqueue.Audit), audited), queue
}

// redirectStderr sends all other output through the queue too. env keeps that writer after restore, because the caller
// of the command still prints its error.
func redirectStderr(env *base.Env, queue *logqueue.Queue) (restore func()) {
	env.Stderr = queue.FlushingWriter(exitFlushTimeout)
	before := stdlog.Writer()
	stdlog.SetOutput(queue.FlushingWriter(libraryFlushTimeout))
	return func() { stdlog.SetOutput(before) }
}
