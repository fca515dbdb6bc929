// Package audit logs administrative actions and refused requests, one line each, under the logger name
// "audit". No line contains a secret.
package audit

import (
	"fmt"
	"net"
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const loggerName = "audit"

// The rate limit for logging refused requests. Without it, any client could flood the log.
const (
	refusalsPerSecond = 1
	refusalBurst      = 20
)

// tokenPattern matches a full token and captures its public name. A user may pass a token where only its name
// is expected.
var tokenPattern = regexp.MustCompile(`(s[atl]_[[:xdigit:]]{8})[[:xdigit:]]+|(sd_)[\w-]{64,}`)

// maxActionBytes limits the length of a logged action, because the client controls that text.
const maxActionBytes = 1 << 10

func sanitizeAction(action string) string {
	if len(action) > maxActionBytes {
		action = action[:maxActionBytes] + "..."
	}
	return tokenPattern.ReplaceAllString(action, "$1$2...")
}

// Log is the audit log of one node. It is safe for concurrent use.
type Log struct {
	log      *zap.Logger
	refusals *rate.Limiter
	dropped  atomic.Uint64 // number of refusals that were not logged since the last one that was

	mu    sync.Mutex
	last  string // client, action and result of the last logged action
	since time.Time
}

// repeatWindow is how long repetitions of an action share one log line. Restoring a backup, for example,
// takes many identical requests.
const repeatWindow = time.Minute

// New returns an audit log that writes to the node's logger.
func New(to *zap.Logger) *Log {
	return &Log{log: to.Named(loggerName), refusals: rate.NewLimiter(refusalsPerSecond, refusalBurst)}
}

// Done logs an administrative action and its result, unless it repeats the previous line.
func (l *Log) Done(client string, from net.Addr, action string, err error) {
	action = sanitizeAction(action)
	if l.isRepeat(client + " " + action + fmt.Sprint(err)) {
		return
	}
	if err != nil {
		l.log.Info("admin action failed", zap.String("by", client), zap.Stringer("from", from), zap.String("what", action), zap.Error(err))
		return
	}
	l.log.Info("admin action", zap.String("by", client), zap.Stringer("from", from), zap.String("what", action))
}

func (l *Log) isRepeat(line string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if line == l.last && time.Since(l.since) < repeatWindow {
		return true
	}
	l.last, l.since = line, time.Now()
	return false
}

// Refused logs a refused request. Refusals above the rate limit are not logged, and the next logged refusal
// reports their number.
func (l *Log) Refused(client string, from net.Addr, action string, reason error) {
	if !l.refusals.Allow() {
		l.dropped.Add(1)
		return
	}
	fields := []zap.Field{zap.String("by", client), zap.Stringer("from", from), zap.String("what", sanitizeAction(action)), zap.Error(reason)}
	if dropped := l.dropped.Swap(0); dropped > 0 {
		fields = append(fields, zap.Uint64("refused_without_a_line", dropped))
	}
	l.log.Warn("refused", fields...)
}
