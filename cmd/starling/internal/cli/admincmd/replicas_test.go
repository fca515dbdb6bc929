package admincmd

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

// A record is compared only on its replicas: the first n_max nodes of its preference list. Copies on other
// nodes count as leftovers.
func TestCompareOwners(t *testing.T) {
	owners := []string{"n1", "n2", "n3", "n4"}
	line := func(hash string, nMax uint8) schema.RecordDigest {
		return schema.RecordDigest{Bucket: "b", Key: "k", Hash: hash, NMax: nMax}
	}
	for _, tt := range []struct {
		name                         string
		held                         map[string]schema.RecordDigest
		divergent, missing, leftover int
	}{
		{"the same", map[string]schema.RecordDigest{"n1": line("a", 3), "n2": line("a", 3), "n3": line("a", 3)}, 0, 0, 0},
		{"one differs", map[string]schema.RecordDigest{"n1": line("a", 3), "n2": line("b", 3), "n3": line("a", 3)}, 1, 0, 0},
		{"one lacks it", map[string]schema.RecordDigest{"n1": line("a", 3), "n3": line("a", 3)}, 0, 1, 0},
		{"the largest n applies", map[string]schema.RecordDigest{"n1": line("a", 2), "n2": line("b", 3)}, 1, 1, 0},
		{"a copy on a node that is not a replica", map[string]schema.RecordDigest{"n1": line("a", 1), "n4": line("b", 1)}, 0, 0, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			d := partitionKeys{}
			for node, h := range tt.held {
				d.addLine(node, h)
			}
			r := d.compareOwners(owners)
			if r.Keys != 1 || r.Divergent != tt.divergent || r.Missing != tt.missing || r.Leftover != tt.leftover {
				t.Errorf("%+v", r)
			}
			if named := len(r.Examples) == 1; named != (tt.divergent+tt.missing > 0) {
				t.Errorf("examples: %v", r.Examples)
			}
		})
	}
}

// A collection item that one replica lacks must be reported, even if the key's other items match. The key
// must be counted only once.
func TestCompareOwnersOfItems(t *testing.T) {
	d := partitionKeys{}
	for _, held := range []struct{ node, item, hash string }{
		{"n1", "a", "1"}, {"n2", "a", "1"}, {"n1", "m", "2"}, {"n1", "n", "3"}, {"n2", "n", "4"}, {"n1", "z", "5"}, {"n2", "z", "5"},
	} {
		d.addLine(held.node, schema.RecordDigest{Bucket: "b", Key: "k", Kind: "set", Item: held.item, Hash: held.hash, NMax: 2})
	}
	r := d.compareOwners([]string{"n1", "n2"})
	if r.Keys != 1 || r.Divergent != 1 || r.Missing != 1 || len(r.Examples) != 2 || r.Nodes["n1"] != 4 || r.Nodes["n2"] != 3 {
		t.Fatalf("%+v", r)
	}
	held := map[string]string{"n1": "2", "n2": ""}
	if e := r.Examples[0]; e.Key != "b/k" || e.Kind != "set" || e.Item != "m" || !maps.Equal(e.Hashes, held) {
		t.Errorf("%+v", e)
	}
}

func TestReplicaReportsAddUp(t *testing.T) {
	total, part := newReplicaReport(), newReplicaReport()
	part.Keys, part.Divergent, part.Nodes["n1"] = 2, 1, 2
	part.Examples = make([]replicaDifference, maxExamples-1)
	total.merge(part)
	total.merge(part)
	if total.Keys != 4 || total.Divergent != 2 || !maps.Equal(total.Nodes, map[string]int{"n1": 4}) || len(total.Examples) != maxExamples {
		t.Errorf("%+v", total)
	}
}

// A /replica response that is truncated, out of order or outside the requested partitions must cause an
// error.
func TestDumpsAreChecked(t *testing.T) {
	for _, c := range []struct{ name, lines, want string }{
		{"cut off", dumpLineJSON(0) + `{"bucket":`, "see its log"},
		{"out of order", dumpLineJSON(1) + dumpLineJSON(0), "is out of order"},
		{"not asked for", dumpLineJSON(0) + dumpLineJSON(9), "was not requested"},
	} {
		t.Run(c.name, func(t *testing.T) {
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(c.lines)) }))
			defer server.Close()
			l := &schema.Layout{Partitions: [][]string{{"n1"}, {"n1"}}}
			_, err := compareRange(t.Context(), l, []base.AdminEndpoint{{Name: "n1", URL: server.URL}}, 0, 1, func() {})
			if err == nil || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "the records of n1") {
				t.Errorf("%v", err)
			}
		})
	}
}

// stallingTransport sends the prefix of a response body and then stalls until the request is canceled. With
// an empty prefix, it stalls before the headers.
type stallingTransport struct{ prefix string }

func (s stallingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	body := &stallingBody{stallingTransport: s, r: r}
	if s.prefix == "" {
		_, err := body.Read(nil)
		return nil, err
	}
	body.rest = strings.NewReader(s.prefix)
	return &http.Response{StatusCode: http.StatusOK, Status: "200 OK", Body: body, Request: r}, nil
}

type stallingBody struct {
	stallingTransport

	r    *http.Request
	rest *strings.Reader
}

func (b *stallingBody) Read(p []byte) (int, error) {
	if b.rest != nil && b.rest.Len() > 0 {
		return b.rest.Read(p)
	}
	<-b.r.Context().Done()
	return 0, b.r.Context().Err()
}

func (*stallingBody) Close() error { return nil }

// If a node stalls before or during its response, the request must time out with ExitNoResponse.
func TestStalledNodeTimesOut(t *testing.T) {
	for _, began := range []string{"", dumpLineJSON(0)} {
		for name, call := range map[string]func(context.Context) error{
			"look": func(ctx context.Context) error { return base.GetJSON(ctx, "http://n1:1/cluster", new(schema.Cluster)) },
			"dump": func(ctx context.Context) error {
				d, err := openDump(ctx, base.AdminEndpoint{Name: "n1", URL: "http://n1:1"}, "partition=0-1")
				if err != nil {
					return err
				}
				defer d.close()
				return d.readAll(func(schema.RecordDigest) {})
			},
		} {
			synctest.Test(t, func(t *testing.T) {
				caller := base.NewCaller("")
				caller.HTTPClient = &http.Client{Transport: stallingTransport{prefix: began}}
				start := time.Now()
				err := call(base.WithCaller(t.Context(), caller))
				if base.ExitCode(err) != base.ExitNoResponse || !strings.Contains(err.Error(), "http://n1:1 does not respond: no data for 5s") {
					t.Errorf("%s: exit %d, %v", name, base.ExitCode(err), err)
				}
				if waited := time.Since(start); waited != base.RequestTimeout {
					t.Errorf("%s: given up after %v", name, waited)
				}
			})
		}
	}
}

// dumpLineJSON returns one line of a /replica response.
func dumpLineJSON(partition int) string {
	const line = `{"bucket":"b","key":%q,"item_kind":"","partition":%d,"target":%q,"hash":%q,"n_max":2}` + "\n"
	return fmt.Sprintf(line, "k", partition, "", "1")
}
