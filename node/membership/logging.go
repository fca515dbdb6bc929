package membership

import (
	"log"
	"strings"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// warnAfter is how long a problem that is common during startup may last before it is logged as a warning.
const patience = 10 * time.Second

// problemTimer delays the warning about a problem that may resolve itself. It is not safe for concurrent use.
type trouble struct {
	why   string
	since time.Time
	told  bool
}

// shouldWarn returns true once, when the same problem has lasted for warnAfter. An empty reason means that
// there is no problem.
func (l *trouble) warn(now time.Time, why string) bool {
	if why != l.why {
		*l = trouble{why: why, since: now}
	}
	if why == "" || l.told || now.Sub(l.since) < patience {
		return false
	}
	l.told = true
	return true
}

// logAdapter forwards memberlist's log output to zap. Memberlist uses the standard logger, and writes lines
// such as
//
//	[WARN] memberlist: Refuting a suspect message (from: n3)
type logLine struct{ log *zap.Logger }

// newMemberlistLogger returns the logger for memberlist. It logs a repeated line only a few times in ten
// seconds, because a network partition or a node of another cluster causes messages with every probe.
func newListLog(to *zap.Logger) *log.Logger {
	sampled := to.WithOptions(zap.WrapCore(func(core zapcore.Core) zapcore.Core {
		return zapcore.NewSamplerWithOptions(core, 10*time.Second, 2, 1000)
	}))
	return log.New(logLine{sampled}, "", 0)
}

var listLevels = map[string]zapcore.Level{
	"DEBUG": zapcore.DebugLevel,
	"INFO":  zapcore.InfoLevel,
	"WARN":  zapcore.WarnLevel,
	"ERR":   zapcore.WarnLevel, // memberlist's errors concern other nodes or the network, not this node
	"ERROR": zapcore.WarnLevel,
}

// routinePrefixes identify the memberlist messages that are demoted to debug level. They occur in normal
// operation, or repeat a clearer message from this package.
var routine = []string{
	"Conflicting address for",
	"Failed fallback TCP ping",
	"Failed push/pull merge",
	"Failed to send UDP",
	"Failed to send gossip",
	"Failed to send indirect UDP ping",
	"Got ping for unexpected node",
	"Push/Pull with",
	"Refuting",
	"ignoring alive message",
}

// Write logs one line of memberlist's output.
func (l logLine) Write(b []byte) (int, error) {
	level, text := parseListLine(string(b))
	// Move the sender's address into a field, so that the sampler recognizes repeated messages.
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

func parseListLine(line string) (zapcore.Level, string) {
	line = strings.TrimSpace(line)
	level := zapcore.InfoLevel
	if tag, rest, ok := strings.Cut(line, "]"); ok && strings.HasPrefix(tag, "[") {
		if known, ok := listLevels[tag[1:]]; ok {
			level, line = known, strings.TrimSpace(rest)
		}
	}
	line = strings.TrimPrefix(line, "memberlist: ")
	for _, start := range routine {
		if strings.HasPrefix(line, start) {
			level = zapcore.DebugLevel
		}
	}
	return level, line
}
