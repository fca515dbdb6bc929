package client_test

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

// batchTest is an in-memory node with a linearizable bucket, whose keys form one group.
type batchTest struct {
	*clienttest.Cluster

	t *testing.T
}

const groupBucket = "bank~one"

func newBatchTest(t *testing.T) batchTest {
	t.Helper()
	b := batchTest{clienttest.New(t), t}
	if _, err := b.Client.PutBucket(t.Context(), groupBucket, client.Properties{Home: true}); err != nil {
		t.Fatal(err)
	}
	return b
}

func inGroup(name string) client.Key { return client.Key{Bucket: groupBucket, Name: name} }

func newGet(name string) client.BatchRequest {
	return client.BatchRequest{Op: client.BatchGet, Key: inGroup(name)}
}

func newPut(name, data, ifMatch, ifNoneMatch string) client.BatchRequest {
	return client.BatchRequest{
		Op: client.BatchPut, Key: inGroup(name), Value: client.Value{Data: []byte(data)}, IfMatch: ifMatch, IfNoneMatch: ifNoneMatch,
	}
}

// expect sends a batch. want lists the statuses of its requests, or the code of its error with the requests that this names.
func (b batchTest) expect(isAtomic bool, want string, requests ...client.BatchRequest) []client.BatchResult {
	b.t.Helper()
	results, err := b.Client.Batch(b.t.Context(), requests, client.Batch{Atomic: isAtomic, Timeout: time.Minute})
	got := make([]string, 0, len(results))
	if e, ok := errors.AsType[*kv.Error](err); ok {
		got = append(got, fmt.Sprint(e.Code, e.Requests))
	}
	for _, r := range results {
		got = append(got, strconv.Itoa(r.Status))
	}
	if strings.Join(got, " ") != strings.TrimSpace(want) {
		b.t.Fatalf("got %v (%v), want %s", got, err, want)
	}
	return results
}

func TestBatchConditionsAndAttributes(t *testing.T) {
	for _, isAtomic := range []bool{false, true} {
		b, put := newBatchTest(t), newPut("a+ \xff", "\xfe", "", "*")
		put.Value.ContentType, put.Value.Meta, put.ContentEncoding, put.TTL = "text/csv", map[string]string{"Owner": "ann"}, "br", time.Hour
		b.expect(isAtomic, "204", put)
		got := b.expect(isAtomic, "200 404", newGet(put.Key.Name), newGet("none"))[0]
		alone, err := b.Client.Get(t.Context(), put.Key, client.Read{})
		if err != nil {
			t.Fatal(err)
		}
		v, want := got.Siblings[0], alone.Siblings[0]
		v.Checksum, v.Modified = want.Checksum, want.Modified
		if got.ETag != alone.ETag || !reflect.DeepEqual(v, want) || v.Meta["owner"] != "ann" || v.ContentEncoding != "br" {
			t.Errorf("in a batch %+v, alone %+v", got, alone)
		}
		cached := client.BatchRequest{Op: client.BatchGet, Key: put.Key, IfNoneMatch: got.ETag}
		b.expect(false, "412 304 412 204", put, cached, newPut("b", "", got.ETag, ""), newPut("c", "", "", "*"))
		b.Advance(2 * time.Hour)
		b.expect(isAtomic, "204", put)
		for _, meta := range []map[string]string{{"a": "b\r\nc: d"}, {"a b": ""}, {"": "a"}, {"a": "1", "A": "2"}} {
			put.Value.Meta = meta
			b.expect(false, "400", put)
		}
	}
}

func TestAtomicBatch(t *testing.T) {
	b, large := newBatchTest(t), strings.Repeat("x", 2*kv.InlineLimit)
	b.expect(false, "204 204 204", newPut("a", large, "", ""), newPut("a", large, "", ""), newPut("b", "1", "", ""))
	old := b.expect(true, "300 200", newGet("a"), newGet("b"))
	if v := old[0].Siblings; string(v[0].Data) != large || string(v[1].Data) != large {
		t.Error("a large sibling has lost its data")
	}
	remove := client.BatchRequest{Op: client.BatchDelete, Key: inGroup("a"), IfMatch: old[0].ETag}
	check := client.BatchRequest{Op: client.BatchCheck, Key: inGroup("b"), IfMatch: old[0].ETag}
	b.expect(true, "precondition[1 2]", remove, check, newPut("c", "", old[0].ETag, ""))
	check.IfMatch = old[1].ETag
	for _, invalid := range []client.BatchRequest{
		remove, newGet("b"),
		{Op: client.BatchCheck, Key: inGroup("b")},
		{Op: client.BatchDelete, Key: inGroup("b"), Context: old[1].Context},
		{Op: client.BatchDelete, Key: client.Key{Bucket: "other", Name: "b"}, Overwrite: true},
	} {
		b.expect(true, "bad_request[1]", remove, invalid)
	}
	b.expect(true, "context_required[1]", remove, newPut("b", "", "*", ""))
	b.expect(false, "400", check)
	b.expect(true, "204 204 204", remove, check, newPut("c", large, "", "*"))
	b.expect(true, "404 200 200", newGet("a"), newGet("b"), newGet("c"))
}

func TestBatchSurvivesLostResponse(t *testing.T) {
	b := newBatchTest(t)
	var attempts atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && attempts.Add(1)%2 == 1 {
			b.ServeHTTP(httptest.NewRecorder(), r)
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		b.ServeHTTP(w, r)
	}))
	defer proxy.Close()
	b.Client.Close()
	b.Client, _ = client.New([]string{proxy.URL}, client.Config{})
	b.expect(true, "204 204", newPut("a", "1", "", "*"), newPut("b", "1", "", "*"))
	leaderless := newPut("b", "1", "", "*")
	leaderless.Key.Bucket = "other"
	b.expect(false, "204", leaderless)
	results := b.expect(false, "204 412 412", newPut("c", "1", "", "*"), newPut("b", "1", "", "*"), leaderless)
	if client.OutcomeOf(results[1].Err) != kv.NotApplied || client.OutcomeOf(results[2].Err) != kv.Unknown {
		t.Errorf("only a home can rule out the attempt whose response was lost: %v; %v", results[1].Err, results[2].Err)
	}
}

// The bucket has more keys than a page holds, and more bytes.
func TestScanPassesPageLimits(t *testing.T) {
	b := newBatchTest(t)
	puts := make([]client.BatchRequest, 1100)
	for i := range puts {
		puts[i] = newPut(fmt.Sprintf("k %04d", i), strconv.Itoa(i), "", "*")
	}
	for part := range slices.Chunk(puts, 1000) {
		b.expect(true, strings.Repeat("204 ", len(part)), part...)
	}
	for i := 40; i < 43; i++ {
		puts[i].Value.Data = bytes.Repeat([]byte{'a'}, 3<<20)
		if _, err := b.Client.Put(t.Context(), puts[i].Key, puts[i].Value, client.Write{}); err != nil {
			t.Fatal(err)
		}
	}
	b.expect(true, "too_large[]", newGet("k 0040"), newGet("k 0041"), newGet("k 0042"))
	want := puts[3:1090]
	for _, reverse := range []bool{false, true} {
		n := 0
		for e, err := range b.Client.Scan(t.Context(), groupBucket, client.List{Start: "k 0003", End: "k 1090", Reverse: reverse}) {
			if err != nil || n == len(want) || e.Key != want[n].Key || !bytes.Equal(e.Siblings[0].Data, want[n].Value.Data) {
				t.Fatalf("reverse=%v: entry %d is %v (%v)", reverse, n, e.Key, err)
			}
			n++
		}
		if n != len(want) {
			t.Errorf("reverse=%v: got %d entries, want %d", reverse, n, len(want))
		}
		slices.Reverse(want)
	}
}
