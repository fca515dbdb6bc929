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
	"github.com/starling-kv/starling/node/storage/engine"
)

// These names identify the OpenTelemetry span and attribute with which badger announces a compaction.
//
// The engine must verify a compaction's input tables first, because badger trusts them. It would rewrite
// damaged data with valid checksums, and a damaged length would crash the process. The trace is the only
// place where badger says which tables it is about to compact, and it is emitted on the compacting goroutine
// (levels.go, doCompact). TestCompactionsReadNoDamage fails if a new version of badger changes the trace.
const (
	compactionSpan      = "Badger.Compaction"
	compactionAttribute = "Compaction"
)

var compactionPattern = regexp.MustCompile(`^\{compactorId:\d+ t:\{baseLevel:(\d+) .* p:\{level:(\d+) .*` +
	` thisRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:(true|false) .* nextRange:\{left:\[([0-9 ]*)\] right:\[([0-9 ]*)\] inf:`)

// tracedEngines is the set of open engines in this process. A compaction trace does not identify its
// database, so every engine handles every trace.
var tracedEngines struct {
	once sync.Once
	mu   sync.Mutex
	open map[*badgerEngine]struct{}
}

// registerTracing makes e verify its tables before each compaction, until unregisterTracing is called.
func (e *badgerEngine) registerTracing() {
	tracedEngines.once.Do(func() {
		tracedEngines.open = make(map[*badgerEngine]struct{})
		otel.SetTracerProvider(compactionTracerProvider{})
	})
	tracedEngines.mu.Lock()
	defer tracedEngines.mu.Unlock()
	tracedEngines.open[e] = struct{}{}
}

func (e *badgerEngine) unregisterTracing() {
	tracedEngines.mu.Lock()
	defer tracedEngines.mu.Unlock()
	delete(tracedEngines.open, e)
}

type compactionTracerProvider struct{ noop.TracerProvider }

func (compactionTracerProvider) Tracer(string, ...trace.TracerOption) trace.Tracer {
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

	onEnd []func() // functions returned by [Options.Compacting]
}

// End is called by badger after a compaction, whether it succeeded or failed.
func (t *compactionTrace) End(...trace.SpanEndOption) {
	for _, end := range t.onEnd {
		end()
	}
}

// SetAttributes is called by badger before and after a compaction. The first call verifies the compaction's
// input tables.
func (t *compactionTrace) SetAttributes(attributes ...attribute.KeyValue) {
	for _, a := range attributes {
		if a.Key != compactionAttribute {
			continue
		}
		tracedEngines.mu.Lock()
		open := make([]*badgerEngine, 0, len(tracedEngines.open))
		for e := range tracedEngines.open {
			open = append(open, e)
		}
		tracedEngines.mu.Unlock()
		for _, e := range open {
			if e.compacting != nil {
				t.onEnd = append(t.onEnd, e.compacting())
			}
			err := e.checkCompactionInputs(a.Value.AsString())
			if err == nil {
				continue
			}
			e.inspector.log.Error("the tables of a compaction are not all in order", zap.Error(err))
			if errors.Is(err, errUnreadable) && len(open) == 1 { // with one engine open, the compaction must be its own
				e.alarm.raise(fmt.Errorf("%w: %s", err, kv.KeepDirectory))
				runtime.Goexit() // ending the compactor's goroutine is the only way to abort a compaction
			}
		}
	}
}

// errUnreadable means that a table is damaged beyond repair. Compacting it could crash the process.
var errUnreadable = errors.New("a table cannot be compacted")

// checkCompactionInputs verifies and repairs the tables that a compaction is about to read. description is
// the text of badger's trace attribute.
func (e *badgerEngine) checkCompactionInputs(description string) error {
	e.shortages.awaitResources() // checking a table needs a file descriptor
	tables, err := e.inspector.listTables()
	if err != nil {
		return err
	}
	var errs []error
	for _, t := range compactionInputs(description, tables) {
		began := time.Now()
		err := e.inspector.checkTable(t.id, engine.Range{})
		if errors.Is(err, engine.ErrCorrupt) {
			return fmt.Errorf("%w: %w", errUnreadable, err)
		}
		errs = append(errs, err)
		e.throttle.pauseAfter(time.Since(began))
	}
	return errors.Join(errs...)
}

// compactionInputs returns the tables that the described compaction may read. If it cannot parse the
// description, it returns all tables.
func compactionInputs(description string, tables []tableInfo) []tableInfo {
	m := compactionPattern.FindStringSubmatch(description)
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
		if t.level == level && (m[5] == "true" || overlapsPrinted(t.keys, m[3], m[4])) || t.level == next && overlapsPrinted(t.keys, m[6], m[7]) {
			out = append(out, t)
		}
	}
	return out
}

// overlapsPrinted reports whether a table's key range may overlap [from, to]. The bounds are versioned keys
// as badger prints them in a trace.
func overlapsPrinted(keys keyRange, from, to string) bool {
	left, right := parsePrintedKey(from), parsePrintedKey(to)
	return len(left) < versionBytes || len(right) < versionBytes || keys.overlaps(userKey(left), append(userKey(right), 0))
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
