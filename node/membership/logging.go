package membership

import (
	"log"
	"strings"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// warnAfter is how long a problem that is common during startup may last before it is logged as a warning.
const warnAfter = 10 * time.Second

// problemTimer delays the warning about a problem that may resolve itself. It is not safe for concurrent use.
type problemTimer struct {
	reason string
	since  time.Time
	warned bool
}

// shouldWarn returns true once, when the same problem has lasted for warnAfter. An empty reason means that
// there is no problem.
func (l *problemTimer) shouldWarn(now time.Time, reason string) bool {
	if reason != l.reason {
		*l = problemTimer{reason: reason, since: now}
	}
	if reason == "" || l.warned || now.Sub(l.since) < warnAfter {
		return false
	}
	l.warned = true
	return true
}

// logAdapter forwards memberlist's log output to zap. Memberlist uses the standard logger, and writes lines
// such as
//
//	[WARN] memberlist: Refuting a suspect message (from: n3)
type logAdapter struct{ log *zap.Logger }

// newMemberlistLogger returns the logger for memberlist. It logs a repeated line only a few times in ten
// seconds, because a network partition or a node of another cluster causes messages with every probe.
func newMemberlistLogger(to *zap.Logger) *log.Logger {
	sampled := to.WithOptions(zap.WrapCore(func(core zapcore.Core) zapcore.Core {
		return zapcore.NewSamplerWithOptions(core, 10*time.Second, 2, 1000)
	}))
	return log.New(logAdapter{sampled}, "", 0)
}

var memberlistLevels = map[string]zapcore.Level{
	"DEBUG": zapcore.DebugLevel,
	"INFO":  zapcore.InfoLevel,
	"WARN":  zapcore.WarnLevel,
	"ERR":   zapcore.WarnLevel, // only a warning: memberlist's errors concern other nodes or the network, not this node
	"ERROR": zapcore.WarnLevel,
}

// routinePrefixes identify the memberlist messages that are demoted to debug level. They occur in normal
// operation, or repeat a clearer message from this package.
var routinePrefixes = []string{
	"Conflicting address for",
	"Failed fallback TCP ping",
	"Failed push/pull merge",
	"Failed to send UDP",
	"Failed to send gossip",
	"Failed to send indirect UDP ping",
	"Got ping for unexpected node",
	"Push/Pull with",
	"Refuting",
	`discarding stream with unacceptable label ""`, // a probe that timed out, or a port check, closed its connection without data
	"ignoring alive message",
}

// Write logs one line of memberlist's output.
func (l logAdapter) Write(b []byte) (int, error) {
	level, text := parseLogLine(string(b))
	// Move the sender's address from the message into a log field, so that zap's sampler recognizes repeated
	// messages.
	text, from, _ := strings.Cut(text, " from=")
	if entry := l.log.Check(level, text); entry != nil {
		if from != "" {
			entry.Write(zap.String("from", from))
		} else {
			entry.Write()
		}
	}
	return len(b), nil
}

func parseLogLine(line string) (zapcore.Level, string) {
	line = strings.TrimSpace(line)
	level := zapcore.InfoLevel
	if tag, rest, ok := strings.Cut(line, "]"); ok && strings.HasPrefix(tag, "[") {
		if known, ok := memberlistLevels[tag[1:]]; ok {
			level, line = known, strings.TrimSpace(rest)
		}
	}
	line = strings.TrimPrefix(line, "memberlist: ")
	for _, start := range routinePrefixes {
		if strings.HasPrefix(line, start) {
			level = zapcore.DebugLevel
		}
	}
	return level, line
}
