package client_test

import (
	"encoding/json"
	"errors"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

// patch creates or changes a document, and returns the code of the error.
func (b batchTest) patch(name, fields string) kv.Code {
	_, err := b.Client.Patch(b.t.Context(), inGroup(name), []byte(fields), client.Write{Create: true})
	return client.CodeOf(err)
}

func TestQueries(t *testing.T) {
	b, ctx := newBatchTest(t), t.Context()
	b.patch("max", `{"n": 18446744073709551615}`)
	b.patch("below", `{"n": 18446744073709551614}`)
	index := client.Index{Name: "n", JSON: "/n", Type: client.IndexNumber}
	if err := errors.Join(b.Client.CreateIndex(ctx, groupBucket, index), b.Client.WaitForIndex(ctx, groupBucket, "n")); err != nil {
		t.Fatal(err)
	}
	b.patch("min", `{"n": -9223372036854775808}`)
	if _, err := b.Client.Put(ctx, inGroup("tenth"), client.Value{Data: []byte(`{"n": 0.1}`)}, client.Write{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	expect := func(q client.Query, want ...string) {
		t.Helper()
		q.Index = "n"
		if got := collectNames(t, b.Client.Query(ctx, groupBucket, q), nameEntry); !slices.Equal(got, want) {
			t.Errorf("%+v: got %q, want %q", q, got, want)
		}
	}
	expect(client.Query{Page: 1}, "min", "tenth", "below", "max")
	expect(client.Query{Equals: uint64(math.MaxUint64)}, "max")
	expect(client.Query{Equals: int64(math.MinInt64), Detail: client.DetailKeys}, "min")
	expect(client.Query{Equals: float32(0.1), Detail: client.DetailMetadata}, "tenth")
	expect(client.Query{Start: 0, End: json.Number("18446744073709551615"), Reverse: true, Limit: 1}, "below")
	b.Advance(2 * time.Hour)
	expect(client.Query{End: 1}, "min")

	for _, q := range []client.Query{{}, {Index: "n", Equals: true}, {Index: "n", Start: math.NaN()}, {Index: "n", Detail: 7}} {
		_, err := b.Client.QueryPage(ctx, groupBucket, q)
		if e, ok := errors.AsType[*client.Error](err); !ok || e.Attempts != 0 {
			t.Errorf("%+v was not refused before it was sent: %v", q, err)
		}
	}
	if err := b.Client.DropIndex(ctx, groupBucket, "n"); err != nil {
		t.Fatal(err)
	}
	if err := b.Client.WaitForIndex(ctx, groupBucket, "n"); !client.IsNotFound(err) {
		t.Errorf("waiting for a dropped index: %v", err)
	}
}

func TestUniqueIndex(t *testing.T) {
	b, index := newBatchTest(t), client.Index{Name: "email", JSON: "/email", Unique: true}
	b.patch("ann", `{"email": "a"}`)
	b.patch("bob", `{"email": "a"}`)
	if err := b.Client.CreateIndex(t.Context(), groupBucket, index); client.CodeOf(err) != kv.CodeTaken {
		t.Fatalf("creating the index over duplicates: %v", err)
	}
	b.patch("bob", `{"email": "b"}`)
	if err := b.Client.CreateIndex(t.Context(), groupBucket, index); err != nil {
		t.Fatal(err)
	}
	if code := b.patch("bob", `{"email": "a"}`); code != kv.CodeTaken {
		t.Errorf("a duplicate got the code %q", code)
	}
	b.expect(true, "204 204",
		client.BatchRequest{Op: client.BatchPatch, Key: inGroup("bob"), Value: client.Value{Data: []byte(`{"email": "a"}`)}},
		client.BatchRequest{Op: client.BatchDelete, Key: inGroup("ann"), Overwrite: true})
}

func TestCreationOfUniqueIndexOutlastsAttempts(t *testing.T) {
	b := newBatchTest(t)
	var attempts atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut || attempts.Add(1) > 1 {
			b.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = w.Write([]byte(`{"code": "not_ready", "message": "building"}`))
	}))
	defer proxy.Close()
	c, _ := client.New([]string{proxy.URL}, client.Config{Attempts: 1})
	defer c.Close()
	if err := c.CreateIndex(t.Context(), groupBucket, client.Index{Name: "email", JSON: "/email", Unique: true}); err != nil {
		t.Error(err)
	}
}

func TestWaitForUniqueIndexReportsDuplicates(t *testing.T) {
	b := newBatchTest(t)
	b.patch("ann", `{"email": "a"}`)
	b.patch("bob", `{"email": "a"}`)
	var attempts atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		switch {
		case r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, "/indexes"): // the state of an abandoned creation
			_, _ = w.Write([]byte(`{"indexes": [{"name": "email", "json": "/email", "type": "string", "unique": true, "progress": 1}]}`))
		case r.Method == http.MethodPut && attempts.Add(1) == 1:
			w.WriteHeader(http.StatusForbidden)
			_, _ = w.Write([]byte(`{"code": "lacks_role", "message": "no admin"}`))
		default:
			b.ServeHTTP(w, r)
		}
	}))
	defer proxy.Close()
	c, _ := client.New([]string{proxy.URL}, client.Config{Attempts: 1})
	defer c.Close()
	if err := c.WaitForIndex(t.Context(), groupBucket, "email"); client.CodeOf(err) != kv.CodeTaken {
		t.Errorf("got %v", err)
	}
}

func TestFailureAfterDeletedPageHasUnknownOutcome(t *testing.T) {
	cluster, ctx := clienttest.New(t), t.Context()
	for _, name := range []string{"a/1", "a/2", "a/3"} {
		if _, err := cluster.Client.Put(ctx, client.Key{Bucket: "b", Name: name}, client.Value{}, client.Write{}); err != nil {
			t.Fatal(err)
		}
	}
	var pages int
	cluster.Refuse(func(method string, key kv.Key) *kv.Error {
		if method == http.MethodGet && key.Name == "" {
			if pages++; pages == 2 {
				return &kv.Error{Code: kv.CodeLacksRole}
			}
		}
		return nil
	})
	count, err := cluster.Client.DeletePrefix(ctx, "b", "a/", client.PrefixDelete{Page: 1})
	if count != 1 || client.OutcomeOf(err) != kv.Unknown {
		t.Errorf("deleted %d keys: %v", count, err)
	}
	if count, err = cluster.Client.DeletePrefix(ctx, "b", "a/", client.PrefixDelete{Page: 1}); count != 2 || err != nil {
		t.Errorf("the repetition deleted %d keys: %v", count, err)
	}
}
