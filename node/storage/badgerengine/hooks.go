package badgerengine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/dgraph-io/badger/v4"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	"go.uber.org/zap"
)

// This file holds every hook into badger's private behavior: the texts of its log messages, its traces, and two
// of its private methods. It turns the messages and traces into the typed events of events.go. Any release of
// badger may break a hook silently, so do not add more.

const (
	badgerModule = "github.com/dgraph-io/badger/v4"
	// testedBadger is the only version with which a store opens. To upgrade, compare this file with badger's new
	// source, and run this package's tests with -tags e2e.
	testedBadger = "v4.9.6"
)

// checkBadgerVersion returns an error if the program was built with an untested badger. That can happen to a program
// that imports Starling, because Go selects the highest version that any module requires. Some build systems record
// no versions, and their programs are accepted.
func checkBadgerVersion(build *debug.BuildInfo) error {
	if build == nil {
		return nil
	}
	for _, required := range build.Deps {
		used := cmp.Or(required.Replace, required)
		if required.Path == badgerModule && (used.Path != badgerModule || used.Version != testedBadger) {
			return fmt.Errorf("this program was built with %s %s, but Starling stores data safely only with badger %s: "+
				"run 'go mod edit -replace %s=%[4]s@%[3]s' and 'go mod tidy' in the program's module, and rebuild it",
				used.Path, used.Version, testedBadger, badgerModule)
		}
	}
	return nil
}

// logger forwards badger's log messages to zap, and reports the events that badger announces only there. Info
// messages become debug messages, because they are of no use to an operator.
//
// Every message also reinstalls the trace hook if the program has replaced it. Badger logs during each write and
// compaction, which are what causes the next compaction.
type logger struct {
	log    *zap.SugaredLogger
	events eventHandler
}

func newLogger(l *zap.Logger, a *alarm, p *throttle) logger {
	shortages := &shortageWaiter{log: l, closing: p.closing, alarm: a}
	return logger{log: l.Sugar(), events: eventHandler{alarm: a, throttle: p, shortages: shortages}}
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

// tableWrittenPrefix begins the message that badger logs after a compaction has built an output table
// (levels.go, subcompact). It is logged on the compaction's goroutine with no lock held. Its second argument is
// the number of entries, and its last the time that the table took. TestCompactionsPause fails if a new version of
// badger changes the text.
const tableWrittenPrefix = "[%d] LOG Compact. Added"

func (l logger) Errorf(format string, args ...any) {
	installTraceHook()
	l.reportFailure(format, args)
	l.log.Errorf(strings.TrimSpace(format), args...)
}

func (l logger) Warningf(format string, args ...any) {
	installTraceHook()
	interceptFlatten(l.events.throttle.db.Load(), format, args)
	l.reportFailure(format, args)
	l.log.Warnf(strings.TrimSpace(format), args...)
}

func (l logger) Infof(format string, args ...any) {
	installTraceHook()
	interceptFlatten(l.events.throttle.db.Load(), format, args)
	l.log.Debugf(strings.TrimSpace(format), args...)
}

// Debugf watches for the messages about full memtables and finished tables. It logs nothing, because badger
// emits debug messages for every transaction.
func (l logger) Debugf(format string, args ...any) {
	installTraceHook()
	if strings.HasPrefix(format, memtableFullPrefix) {
		l.events.onMemtableFull()
	}
	if strings.HasPrefix(format, tableWrittenPrefix) && len(args) > 1 {
		entries, _ := args[1].(uint64)
		took, _ := args[len(args)-1].(time.Duration)
		l.events.onTableWritten(entries, took)
	}
}

// retryableFailures identify the badger error messages that are normally fatal, but harmless if the cause is
// a shortage of file descriptors or memory. Badger retries these operations from the same input, so no data
// is lost.
var retryableFailures = []string{
	"error while creating table",    // from handleMemTableFlush in badger's db.go
	"while running compactions for", // from compactBuildTables in badger's levels.go
}

// reportFailure calls onFailure if a message says that a flush or compaction has failed, and a retry cannot help.
func (l logger) reportFailure(format string, args []any) {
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
			l.events.onFailure(errors.New(strings.TrimSpace(message)))
		}
	}
}

// stopCompactions and startCompactions pause and resume badger's compactors. Badger has no public API for
// that, so go:linkname binds them to its private methods. Badger calls the same methods around DropPrefix,
// and a database can be closed while its compactors are paused.
//
// The linker does not check the signature of a linked method. To be safe, link only to methods without
// parameters and results. TestLinknamesMatchBadger enforces that.
//
//go:linkname stopCompactions github.com/dgraph-io/badger/v4.(*DB).stopCompactions
func stopCompactions(db *badger.DB)

//go:linkname startCompactions github.com/dgraph-io/badger/v4.(*DB).startCompactions
func startCompactions(db *badger.DB)

// These texts identify the messages that badger's Flatten logs on its caller's goroutine, before and after each
// compaction. TestFlattenMessagesMatchBadger fails if a new version of badger changes them.
const (
	flattenBeginsPrefix = "Attempting to compact with"
	flattenEndedPrefix  = "%d compactor(s) succeeded"
	flattenFailedPrefix = "While running doCompact with"
	tablesTakenText     = "Unable to fill tables" // the error if another compactor is working on the same tables
)

// endOfStep is the value of the panic with which interceptFlatten ends Flatten.
type endOfStep struct{}

// flattenOnce runs the first compaction of badger's Flatten.
func flattenOnce(db *badger.DB) error {
	defer func() {
		if r := recover(); r != nil && r != (endOfStep{}) {
			panic(r)
		}
	}()
	return db.Flatten(1)
}

// interceptFlatten receives badger's log messages, and makes Flatten return after its first compaction.
//
// By itself, Flatten stops the background compactors, compacts until one level is left, and restarts them in a
// deferred call. It cannot be interrupted, and writes could stall meanwhile. So interceptFlatten runs the
// background compactors during the first compaction. That is safe, because badger reserves the key ranges of each
// compaction. It then stops them for the deferred call, and ends Flatten with a panic. Flatten holds no lock and
// has no goroutine at that point.
func interceptFlatten(db *badger.DB, format string, args []any) {
	switch {
	case strings.HasPrefix(format, flattenBeginsPrefix):
		startCompactions(db)
	case strings.HasPrefix(format, flattenEndedPrefix):
		stopCompactions(db)
		panic(endOfStep{})
	case strings.HasPrefix(format, flattenFailedPrefix):
		stopCompactions(db)
		if fmt.Sprint(args[len(args)-1]) == tablesTakenText {
			panic(endOfStep{})
		}
		// Flatten returns any other error by itself.
	}
}

// These names identify the OpenTelemetry span and attribute with which badger announces a compaction.
//
// The engine must verify a compaction's input tables first, because badger trusts them. It would rewrite
// damaged data with valid checksums, and a damaged length would crash the process. The trace is the only
// place where badger says which tables it is about to compact, and it is emitted on the compacting goroutine
// (levels.go, doCompact). TestCompactionIsParsed fails if a new version of badger changes the trace.
const (
	compactionSpan      = "Badger.Compaction"
	compactionAttribute = "Compaction"
)

var compactionPattern = regexp.MustCompile(`^\{compactorId:\d+ t:\{baseLevel:(\d+) .* p:\{level:(\d+) .*` +
	` thisRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:(true|false) .* nextRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:`)

// parseCompaction parses the description of a compaction in badger's trace. If that fails, the inputs are unknown.
func parseCompaction(description string) compaction {
	m := compactionPattern.FindStringSubmatch(description)
	if m == nil {
		return compaction{}
	}
	base, _ := strconv.Atoi(m[1])
	level, _ := strconv.Atoi(m[2])
	upper, lower := parseLevelRange(level, m[3], m[4]), parseLevelRange(level+1, m[6], m[7])
	if m[5] == "true" {
		upper = levelRange{level: level}
	}
	if level == 0 {
		lower.level = base
	}
	return compaction{inputs: []levelRange{upper, lower}}
}

// parseLevelRange parses the first and last key of a range, which badger prints with their versions. It returns the
// whole level if a key is missing.
func parseLevelRange(level int, first, last string) levelRange {
	left, right := parsePrintedKey(first), parsePrintedKey(last)
	if len(left) < versionBytes || len(right) < versionBytes {
		return levelRange{level: level}
	}
	return levelRange{level: level, from: userKey(left), to: append(userKey(right), 0)}
}

// parsePrintedKey parses a key that was printed as space-separated decimal bytes. It returns nil if the text
// is malformed.
func parsePrintedKey(text string) []byte {
	var key []byte
	for number := range strings.FieldsSeq(text) {
		b, err := strconv.ParseUint(number, 10, 8)
		if err != nil {
			return nil
		}
		key = append(key, byte(b))
	}
	return key
}

// traceHook is global, because badger uses the process's tracer provider. A trace does not identify its database,
// so every subscriber is notified of every compaction.
var traceHook struct {
	mu          sync.Mutex // also held while the hook is installed
	subscribers []compactionSubscriber
}

func subscribeToCompactions(s compactionSubscriber) {
	traceHook.mu.Lock()
	defer traceHook.mu.Unlock()
	traceHook.subscribers = append(traceHook.subscribers, s)
}

func unsubscribeFromCompactions(s compactionSubscriber) {
	traceHook.mu.Lock()
	defer traceHook.mu.Unlock()
	traceHook.subscribers = slices.DeleteFunc(traceHook.subscribers, func(other compactionSubscriber) bool { return other == s })
}

// installTraceHook wraps the process's tracer provider in a hookProvider. If it is one already, the call costs one
// atomic load. OpenTelemetry does not announce a new provider, so a compaction that begins between a replacement
// and the next call goes unnoticed.
func installTraceHook() {
	if isHook(otel.GetTracerProvider()) {
		return
	}
	traceHook.mu.Lock()
	defer traceHook.mu.Unlock()
	if current := otel.GetTracerProvider(); !isHook(current) {
		otel.SetTracerProvider(&hookProvider{wrapped: current})
	}
}

func isHook(p trace.TracerProvider) bool {
	_, ok := p.(*hookProvider)
	return ok
}

// hookProvider intercepts badger's compaction spans, and forwards all other spans to the program's provider.
type hookProvider struct {
	noop.TracerProvider

	wrapped trace.TracerProvider
}

// Tracer must not call the wrapped provider, because OpenTelemetry's default provider calls Tracer with its lock held.
func (p *hookProvider) Tracer(name string, options ...trace.TracerOption) trace.Tracer {
	return &hookTracer{provider: p, name: name, options: options}
}

type hookTracer struct {
	noop.Tracer

	provider *hookProvider
	name     string
	options  []trace.TracerOption
}

// forwardedKey marks the context of a span that a hookTracer is forwarding. The program's provider may itself wrap
// a hookProvider, and the span must not go in circles.
type forwardedKey struct{}

//nolint:spancheck // the caller ends the span
func (t *hookTracer) Start(ctx context.Context, name string, options ...trace.SpanStartOption) (context.Context, trace.Span) {
	if name == compactionSpan {
		return ctx, new(compactionTrace)
	}
	if ctx == nil { // OpenTelemetry's SDK tolerates this
		ctx = context.Background()
	}
	next := t.provider.wrapped.Tracer(t.name, t.options...)
	if hook, ok := next.(*hookTracer); ok && hook.provider == t.provider {
		// The wrapped provider is OpenTelemetry's default, which delegates forever to the first provider that replaced it.
		// The program expects that to be its own, so use the one that it has installed since, if any.
		if forwarded, _ := ctx.Value(forwardedKey{}).(bool); forwarded {
			return t.Tracer.Start(ctx, name, options...)
		}
		next = otel.Tracer(t.name, t.options...)
	}
	ctx, span := next.Start(context.WithValue(ctx, forwardedKey{}, true), name, options...)
	return context.WithValue(ctx, forwardedKey{}, false), span
}

// compactionTrace is the span of one compaction.
type compactionTrace struct {
	noop.Span

	event compaction
}

// firstCompactorPrefix identifies badger's compactor 0 in the description of a compaction. The engine uses it
// to stop that compactor's goroutine as soon as the compactor starts work.
//
// The reason is memory. When deeper levels fall behind, compactor 0, and no other, merges level 0 into a
// single table. It builds that table in buffers of hundreds of megabytes, which badger then keeps for reuse.
// No option turns this off. Without compactor 0, writes wait for the other compactors instead of exceeding
// the memory limit.
const firstCompactorPrefix = "{compactorId:0 "

// SetAttributes is a tracing method that badger calls before and after each compaction. The first call notifies the
// subscribers. It cannot return an error, so it aborts a compaction with runtime.Goexit. Badger's deferred calls
// then release the tables.
func (t *compactionTrace) SetAttributes(attributes ...attribute.KeyValue) {
	for _, a := range attributes {
		if a.Key != compactionAttribute {
			continue
		}
		if strings.HasPrefix(a.Value.AsString(), firstCompactorPrefix) {
			runtime.Goexit()
		}
		traceHook.mu.Lock()
		subscribers := slices.Clone(traceHook.subscribers)
		traceHook.mu.Unlock()
		t.event = parseCompaction(a.Value.AsString())
		t.event.ambiguous = len(subscribers) > 1
		for _, s := range subscribers {
			if !s.onCompaction(&t.event) {
				runtime.Goexit()
			}
		}
	}
}

// End is called by badger after a compaction, whether it succeeded or failed.
func (t *compactionTrace) End(...trace.SpanEndOption) {
	for _, end := range t.event.onEnd {
		end()
	}
}
