package badgerengine

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"go.uber.org/zap"
)

// logger forwards badger's log messages to zap. Info messages become debug messages, because they are of no
// use to an operator.
//
// Badger reports three important events only in its log, so the logger also reacts to them. When a flush or
// compaction fails, the logger stops all writes, because badger would retry forever and could block a commit.
// When a memtable fills up, the logger tells the engine that a new write-ahead log is about to begin. When a
// compaction finishes an output table, the logger may pause the compaction to limit its rate.
//
// The logger also passes the messages of a full compaction to [interceptFlatten].
type logger struct {
	log       *zap.SugaredLogger
	alarm     *alarm
	throttle  *throttle
	shortages *shortageWaiter
}

// fatalPrefixes are the prefixes of the badger messages that make the engine stop all writes.
var fatalPrefixes = []string{
	"error flushing memtable to disk", // logged by flushMemtable in badger's db.go
	"While running doCompact",         // logged by runCompactor in badger's levels.go
	"cannot start subcompaction",      // logged by compactBuildTables in badger's levels.go
}

// memtableFullPrefix begins the message that badger logs when a memtable is full, just before it creates the
// next memtable and its write-ahead log (db.go, ensureRoomForWrite). The engine relies on it to call
// [walSyncer.followRotation] for every new log. TestSyncCoversOlderLogs fails if a new version of badger
// changes the text.
const memtableFullPrefix = "Flushing memtable, "

func newLogger(l *zap.Logger, a *alarm, p *throttle) logger {
	return logger{log: l.Sugar(), alarm: a, throttle: p, shortages: &shortageWaiter{log: l, closing: p.closing, alarm: a}}
}

func (l logger) Errorf(format string, args ...any) {
	l.alarmIfFatal(format, args)
	l.log.Errorf(strings.TrimSpace(format), args...)
}

func (l logger) Warningf(format string, args ...any) {
	interceptFlatten(l.throttle.db.Load(), format, args)
	l.alarmIfFatal(format, args)
	l.log.Warnf(strings.TrimSpace(format), args...)
}

func (l logger) Infof(format string, args ...any) {
	interceptFlatten(l.throttle.db.Load(), format, args)
	l.log.Debugf(strings.TrimSpace(format), args...)
}

// Debugf watches for the messages about full memtables and finished tables. It logs nothing, because badger
// emits debug messages for every transaction.
func (l logger) Debugf(format string, args ...any) {
	if strings.HasPrefix(format, memtableFullPrefix) {
		l.alarm.rotated.Store(true)
		l.alarm.wakeCompactors()
		l.shortages.awaitResources()
	}
	if strings.HasPrefix(format, tableWrittenPrefix) {
		l.throttle.pauseAfterTable(args)
		l.shortages.awaitResources()
	}
}

// retryableFailures identify the badger error messages that are normally fatal, but harmless if the cause is
// a shortage of file descriptors or memory. Badger retries these operations from the same input, so no data
// is lost.
var retryableFailures = []string{
	"error while creating table",    // from handleMemTableFlush in badger's db.go
	"while running compactions for", // from compactBuildTables in badger's levels.go
}

func (l logger) alarmIfFatal(format string, args []any) {
	for _, prefix := range fatalPrefixes {
		if strings.HasPrefix(format, prefix) {
			message := fmt.Sprintf(format, args...)
			if isShortage(errors.New(message)) &&
				slices.ContainsFunc(retryableFailures, func(part string) bool { return strings.Contains(message, part) }) {
				return
			}
			// Keep only the cause, which follows a very long description of the compaction.
			if i := strings.LastIndex(message, "err: "); i >= 0 {
				message = prefix + ": " + message[i+len("err: "):]
			}
			l.alarm.raise(errors.New(strings.TrimSpace(message)))
		}
	}
}

// alarm passes events that the logger sees in badger's messages on to the engine. The alarm is raised at most
// once, when a flush or compaction fails.
type alarm struct {
	once   sync.Once
	raised chan struct{}
	cause  error // why the alarm was raised; valid once the "raised" channel is closed

	rotated  atomic.Bool   // set when a memtable fills up; the next commit clears it
	flushing chan struct{} // signaled whenever a memtable fills up
}

func newAlarm() *alarm { return &alarm{raised: make(chan struct{}), flushing: make(chan struct{}, 1)} }

func (a *alarm) wakeCompactors() {
	select {
	case a.flushing <- struct{}{}:
	default:
	}
}

func (a *alarm) raise(cause error) {
	a.once.Do(func() {
		a.cause = cause
		close(a.raised)
	})
}

// err returns the background failure of badger that raised the alarm, or nil if there was none.
func (a *alarm) err() error {
	select {
	case <-a.raised:
		return a.cause
	default:
		return nil
	}
}
