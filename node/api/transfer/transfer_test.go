package transfer

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
)

// An import must refuse these lines while it parses them. A later failure would leave the request partly written.
func TestImportRefusesBeforeWriting(t *testing.T) {
	server, err := httpd.New(httpd.Config{Registry: prometheus.NewRegistry(), Log: zap.NewNop(), Limits: httpd.Limits{ValueBytes: 4}})
	if err != nil {
		t.Fatal(err)
	}
	im := &importer{Service: &Service{Server: server, Clock: kv.NewClock(time.Now)}}
	im.bucket.HasHomes = true
	longName := strings.Repeat("a", kv.MaxItemBytes+1)
	for fields, want := range map[string]string{
		`"type":"list","list":{"elements":["large"]}`:                                                "a value has 5 bytes",
		`"type":"stream","stream":{"last_id":"1-1","entries":[{"id":"1-1","fields":["a","large"]}]}`: "a value has 5 bytes",
		`"type":"value","values":[{"data":"a"},{"data":"b","expires":"2500-01-01T00:00:00Z"}]`:       "more than 10 years",
	} {
		if _, err := im.parseLines([]byte(`{"key":"k",`+fields+"}"), 1); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.100s: %v, want %s", fields, err, want)
		}
	}
	if _, err := im.parseLines([]byte(`{"key":"k","type":"set","members":["`+longName+`"]}`), 1); err != nil {
		t.Errorf("a set with a long member: %v", err)
	}
	if err := im.checkFits(&exportfile.Line{Index: 1600, Values: []exportfile.Value{{Data: new(exportfile.Data)}}}); err == nil {
		t.Error("a key with more siblings than any cluster accepts has passed")
	}
}

func TestImportStaysWithinMemory(t *testing.T) {
	server, err := httpd.New(httpd.Config{Registry: prometheus.NewRegistry(), Log: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	im := &importer{Service: &Service{Server: server, Clock: kv.NewClock(time.Now), HeapBytes: 1}}
	im.bucket.HasHomes = true
	var members strings.Builder
	for i := range 999 {
		members.WriteString(`"` + strconv.Itoa(i) + `",`)
	}
	set := `{"key":"k","type":"set","members":[` + members.String() + `"a"]}` + "\n"
	for name, c := range map[string]struct {
		body string
		fits bool
	}{
		"the largest request of starling import": {strings.Repeat(set, 120), true},
		"many lines":                             {strings.Repeat(set, 150), false},
		"one long line":                          {`{"key":"k","type":"set","members":[` + strings.Repeat(`"a",`, 1<<20) + `"a"]}`, false},
		"commas in a value":                      {`{"key":"k","type":"value","values":[{"data":"` + strings.Repeat(",", 1<<20) + `"}]}`, true},
	} {
		_, err := im.parseLines([]byte(c.body), 1)
		if isRefused := err != nil && strings.Contains(err.Error(), "memory-limit"); c.fits && err != nil || !c.fits && !isRefused {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestImportsShareMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Service{HeapBytes: 144 << 20}
		for name, c := range map[string]struct {
			body       string
			concurrent int
		}{
			"a value of 4 MiB":  {strings.Repeat("a", 4<<20), 3},
			"a value of 16 MiB": {strings.Repeat("a", 16<<20), 1},
			"40,000 items":      {strings.Repeat(`"a",`, 40_000), 2},
		} {
			var running []func()
			for len(running) < 10 {
				release, err := s.awaitMemory(t.Context(), []byte(c.body))
				if e, ok := errors.AsType[*kv.Error](err); ok && e.Code == kv.CodeOverloaded {
					break
				}
				running = append(running, release)
			}
			if len(running) != c.concurrent {
				t.Fatalf("%s: %d imports run concurrently, want %d", name, len(running), c.concurrent)
			}
			time.AfterFunc(maxMemoryWait/2, running[0])
			var err error
			if running[0], err = s.awaitMemory(t.Context(), []byte(c.body)); err != nil {
				t.Fatalf("%s: a waiting import did not get the released memory: %v", name, err)
			}
			for _, release := range running {
				release()
			}
		}
	})
}

// failingNode has no keys, and refuses all writes.
type failingNode struct{ wholekey.Store }

func (failingNode) BucketOf(kv.Key) (bucket.Entry, error) { return bucket.Entry{}, nil }

func (failingNode) Defaults() coordinator.Defaults { return coordinator.Defaults{} }

func (failingNode) KindsOf(context.Context, coordinator.Options, kv.Key) ([]kv.ItemKind, error) {
	return nil, nil
}

func (failingNode) Mutate(context.Context, coordinator.Mutation) (coordinator.MutationResult, error) {
	return coordinator.MutationResult{}, &kv.Error{Code: kv.CodeQuorumUnreached, Outcome: kv.NotApplied}
}

func TestPartialImportHasUnknownOutcome(t *testing.T) {
	line, err := exportfile.ParseLine([]byte(`{"key":"k","type":"value","values":[{"data":"a"}]}`))
	if err != nil {
		t.Fatal(err)
	}
	clock := kv.NewClock(time.Now)
	im := &importer{Service: &Service{Keys: wholekey.Writer{Store: failingNode{}, Clock: clock}, Clock: clock}, name: "b"}
	_, err = im.importKeys(t.Context(), map[jsontext.Text][]numberedLine{"k": {{Line: line, number: 1}}})
	if e, ok := errors.AsType[*kv.Error](err); !ok || e.Outcome != kv.Unknown {
		t.Errorf("the import failed with %v, want the outcome unknown", err)
	}
}

var errNoMemory = errors.New("no memory")

// fullNode holds only large values, and has no memory left for them.
type fullNode struct{ data.KV }

func (fullNode) Reserve(int) error { return errNoMemory }

func (fullNode) Get(_ context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	return coordinator.GetResult{}, g.Memory.Reserve(1 << 20)
}

func (fullNode) Query(_ context.Context, q coordinator.Query) (coordinator.QueryResult, error) {
	return coordinator.QueryResult{}, q.Memory.Reserve(1 << 20)
}

func TestExportReservesMemoryBeforeReading(t *testing.T) {
	for _, lineType := range []string{exportfile.TypeValue, exportfile.TypeHash} {
		s, params := &Service{KV: fullNode{}}, exportParams{key: "k", lineType: lineType}
		if _, err := s.exportOneLine(t.Context(), fullNode{}, "b", params, nil); !errors.Is(err, errNoMemory) {
			t.Errorf("%s: %v", lineType, err)
		}
	}
}

func TestCursorWithInvalidKey(t *testing.T) {
	for _, key := range []string{"", strings.Repeat("a", kv.MaxKeyBytes+1)} {
		if (cursor{Key: []byte(key), Kinds: exportOrder}).isValid() {
			t.Errorf("a cursor inside a key of %d bytes is accepted", len(key))
		}
	}
}

func TestExportRefusesSiblingsThatChangeBetweenLines(t *testing.T) {
	sibling := coordinator.Value{Data: make([]byte, exportfile.MaxLineData/2+1)}
	var etag uint64
	e := &keyExport{service: &Service{Clock: kv.NewClock(time.Now)}, get: func(context.Context) (coordinator.GetResult, error) {
		return coordinator.GetResult{Values: []coordinator.Value{sibling, sibling}, ETag: etag}, nil
	}}
	_, next, err := e.readValues(t.Context(), exportfile.Position{})
	if err != nil || !next.More {
		t.Fatalf("the first line: %+v, %v", next, err)
	}
	if line, end, err := e.readValues(t.Context(), next); err != nil || line.Index != 1 || len(line.Values) != 1 || end.More {
		t.Errorf("the second line has %d siblings from %d: %+v, %v", len(line.Values), line.Index, end, err)
	}
	etag++
	if _, _, err := e.readValues(t.Context(), next); !errors.Is(err, errSiblingsChanged) {
		t.Errorf("after a change: %v", err)
	}
}
