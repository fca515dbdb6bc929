package badgerengine

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/kv"
	storageengine "github.com/starling-kv/starling/node/storage/engine"
)

// A compaction trusts what it reads: damage that hides a record would be made
// good, with checksums that are right, and a damaged length ends the process. So
// tables are checked before. Badger says what it is going to compact in a trace,
// in the goroutine that will do it (levels.go, doCompact), and nowhere else. A
// badger that words it otherwise fails TestCompactionsReadNoDamage.
const (
	compactionSpan      = "Badger.Compaction"
	compactionAttribute = "Compaction"
)

var compaction = regexp.MustCompile(`^\{compactorId:\d+ t:\{baseLevel:(\d+) .* p:\{level:(\d+) .*` +
	` thisRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:(true|false) .* nextRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:`)

// traced are the engines whose compactions are traced: traces do not say whose
// they are.
var traced struct {
	once sync.Once
	mu   sync.Mutex
	open map[*engine]struct{}
}

// trace has the tables of e checked before each compaction, until untrace.
func (e *engine) trace() {
	traced.once.Do(func() {
		traced.open = make(map[*engine]struct{})
		otel.SetTracerProvider(compactionTracers{})
	})
	traced.mu.Lock()
	defer traced.mu.Unlock()
	traced.open[e] = struct{}{}
}

func (e *engine) untrace() {
	traced.mu.Lock()
	defer traced.mu.Unlock()
	delete(traced.open, e)
}

type compactionTracers struct{ noop.TracerProvider }

func (compactionTracers) Tracer(string, ...trace.TracerOption) trace.Tracer {
	return compactionTracer{}
}

type compactionTracer struct{ noop.Tracer }

func (t compactionTracer) Start(ctx context.Context, name string, o ...trace.SpanStartOption) (context.Context, trace.Span) {
	if name == compactionSpan {
		return ctx, new(compactionTrace)
	}
	return t.Tracer.Start(ctx, name, o...)
}

type compactionTrace struct {
	noop.Span

	ends []func() // see [Options.Compacting]
}

// End is called after a compaction, whatever became of it.
func (t *compactionTrace) End(...trace.SpanEndOption) {
	for _, end := range t.ends {
		end()
	}
}

// SetAttributes is called before a compaction reads, and after it.
func (t *compactionTrace) SetAttributes(attributes ...attribute.KeyValue) {
	for _, a := range attributes {
		if a.Key != compactionAttribute {
			continue
		}
		traced.mu.Lock()
		open := make([]*engine, 0, len(traced.open))
		for e := range traced.open {
			open = append(open, e)
		}
		traced.mu.Unlock()
		for _, e := range open {
			if e.compacting != nil {
				t.ends = append(t.ends, e.compacting())
			}
			err := e.beforeCompaction(a.Value.AsString())
			if err == nil {
				continue
			}
			e.inspector.log.Error("the tables of a compaction are not all in order", zap.Error(err))
			if errors.Is(err, errUnreadable) && len(open) == 1 { // so it is this engine that compacts
				e.alarm.raise(fmt.Errorf("%w: %s", err, kv.KeepDirectory))
				runtime.Goexit() // the compactor: badger has no other way to give up
			}
		}
	}
}

// errUnreadable is a table that is damaged and cannot be repaired: to compact it could
// end the process.
var errUnreadable = errors.New("a table cannot be compacted")

// beforeCompaction checks the tables that a compaction is going to read.
func (e *engine) beforeCompaction(what string) error {
	e.shortages.wait() // or the files could not be looked into
	tables, err := e.inspector.tables()
	if err != nil {
		return err
	}
	var errs []error
	for _, t := range compacted(what, tables) {
		began := time.Now()
		err := e.inspector.check(t.id, storageengine.Range{})
		if errors.Is(err, storageengine.ErrCorrupt) {
			return fmt.Errorf("%w: %w", errUnreadable, err)
		}
		errs = append(errs, err)
		e.pace.pause(time.Since(began))
	}
	return errors.Join(errs...)
}

// compacted returns those of the tables that a compaction may read.
func compacted(what string, tables []tableInfo) []tableInfo {
	m := compaction.FindStringSubmatch(what)
	if m == nil {
		return tables
	}
	base, _ := strconv.Atoi(m[1])
	level, _ := strconv.Atoi(m[2])
	next := level + 1
	if level == 0 {
		next = base
	}
	var out []tableInfo
	for _, t := range tables {
		if t.level == level && (m[5] == "true" || overlaps(t.keys, m[3], m[4])) || t.level == next && overlaps(t.keys, m[6], m[7]) {
			out = append(out, t)
		}
	}
	return out
}

// overlaps reports whether a table may have keys from one to another, as they are
// said.
func overlaps(keys keyRange, from, to string) bool {
	left, right := saidKey(from), saidKey(to)
	return len(left) < versionBytes || len(right) < versionBytes || keys.overlaps(user(left), append(user(right), 0))
}

// saidKey reads bytes that were printed as decimal numbers.
func saidKey(said string) []byte {
	var key []byte
	for number := range strings.FieldsSeq(said) {
		b, err := strconv.ParseUint(number, 10, 8)
		if err != nil {
			return nil
		}
		key = append(key, byte(b))
	}
	return key
}
