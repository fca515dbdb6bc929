// Package audit logs who did what that only operators may do, and who was refused: one line
// each, under one name. No line holds a secret.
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

// name is that of the logger.
const name = "audit"

// Bounds of lines for refusals, a second and at once: anybody can cause them.
const (
	refusalsPerSecond = 1
	refusalsAtOnce    = 20
)

// token matches tokens, and the beginnings by which people name them: somebody may write one
// where its name belongs.
var token = regexp.MustCompile(`(s[at]_[[:xdigit:]]{8})[[:xdigit:]]+`)

// longest bounds what a line says that somebody did, in bytes: anybody may ask for anything.
const longest = 1 << 10

func told(what string) string {
	if len(what) > longest {
		what = what[:longest] + "..."
	}
	return token.ReplaceAllString(what, "$1...")
}

// Log takes the lines of one node. It is safe for concurrent use.
type Log struct {
	log      *zap.Logger
	refusals *rate.Limiter
	left     atomic.Uint64 // refusals without a line since the last one

	mu    sync.Mutex
	last  string // what was done, and by whom
	since time.Time
}

// repeats is for how long what is done again and again has one line: a backup is restored
// in many requests.
const repeats = time.Minute

// New returns a log that writes to the node's.
func New(to *zap.Logger) *Log {
	return &Log{log: to.Named(name), refusals: rate.NewLimiter(refusalsPerSecond, refusalsAtOnce)}
}

// Done notes what somebody has ordered, and how that ended. What repeats the line before has
// none.
func (l *Log) Done(who string, from net.Addr, what string, err error) {
	what = told(what)
	if l.repeated(who + " " + what + fmt.Sprint(err)) {
		return
	}
	if err != nil {
		l.log.Info("ordered in vain", zap.String("by", who), zap.Stringer("from", from), zap.String("what", what), zap.Error(err))
		return
	}
	l.log.Info("ordered", zap.String("by", who), zap.Stringer("from", from), zap.String("what", what))
}

func (l *Log) repeated(line string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if line == l.last && time.Since(l.since) < repeats {
		return true
	}
	l.last, l.since = line, time.Now()
	return false
}

// Refused notes what somebody may not do. Of many refusals some have no line; the next one
// counts them.
func (l *Log) Refused(who string, from net.Addr, what string, why error) {
	if !l.refusals.Allow() {
		l.left.Add(1)
		return
	}
	fields := []zap.Field{zap.String("by", who), zap.Stringer("from", from), zap.String("what", told(what)), zap.Error(why)}
	if left := l.left.Swap(0); left > 0 {
		fields = append(fields, zap.Uint64("refused_without_a_line", left))
	}
	l.log.Warn("refused", fields...)
}
