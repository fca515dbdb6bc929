package client_test

import (
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
)

// collectNames returns the names of the items, and fails the test on an error.
func collectNames[T any](t *testing.T, items iter.Seq2[T, error], name func(T) string) (names []string) {
	t.Helper()
	for item, err := range items {
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, name(item))
	}
	return names
}

// checkPages follows the cursors of load, which must return pages of at most 400 items.
func checkPages[T any](t *testing.T, want []string, name func(T) string, load func(after string) (client.Page[T], error)) {
	t.Helper()
	var got []string
	for after := ""; len(got) <= len(want); {
		page, err := load(after)
		if err != nil || len(page.Items) > 400 {
			t.Fatalf("after %q: %d items, %v", after, len(page.Items), err)
		}
		for _, item := range page.Items {
			got = append(got, name(item))
		}
		if after = page.Next; after == "" {
			break
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %d items, starting with %q; want %d, starting with %q", len(got), got[:min(3, len(got))], len(want), want[:3])
	}
}

func nameEntry(e client.Entry) string { return e.Key.Name }

// fillPages stores 1100 keys, and as many items in each collection of one more key. Many items share a score.
func fillPages(t *testing.T, c *client.Client, key client.Key) (names []string) {
	t.Helper()
	for i := range 1100 {
		names = append(names, fmt.Sprintf("%04d/\xff", i))
	}
	for part := range slices.Chunk(names, 1000) {
		puts, fields, scores := []client.BatchRequest{}, map[string]string{}, map[string]float64{}
		for _, name := range part {
			puts = append(puts, client.BatchRequest{Op: client.BatchPut, Key: client.Key{Bucket: "keys", Name: name}})
			fields[name], scores[name] = "v", float64(name[1])/10+float64(name[0])
		}
		_, err1 := c.Batch(t.Context(), puts, client.Batch{})
		_, err2 := c.Set(key).Add(t.Context(), part, client.Write{})
		_, err3 := c.Hash(key).Set(t.Context(), fields, client.Write{})
		_, err4 := c.ZSet(key).Set(t.Context(), scores, client.Write{})
		if err := errors.Join(err1, err2, err3, err4); err != nil {
			t.Fatal(err)
		}
	}
	return names
}

func TestPages(t *testing.T) {
	cluster, ctx, key := clienttest.New(t), t.Context(), client.Key{Bucket: "items", Name: "k"}
	c := cluster.Client
	names := fillPages(t, c, key)
	reversed := slices.Clone(names)
	slices.Reverse(reversed)
	nameScored := func(s client.Scored) string { return s.Item }

	checkPages(t, names, func(k client.Key) string { return k.Name }, func(after string) (client.Page[client.Key], error) {
		return c.ListPage(ctx, "keys", client.List{After: after, Limit: 400})
	})
	checkPages(t, reversed, nameEntry, func(after string) (client.Page[client.Entry], error) {
		return c.ScanPage(ctx, "keys", client.List{After: after, Limit: 400, Reverse: true})
	})
	checkPages(t, names, func(item string) string { return item }, func(after string) (client.Page[string], error) {
		return c.Set(key).ItemsPage(ctx, client.Span{After: after, Limit: 400}, client.Read{})
	})
	checkPages(t, names, func(f client.Field) string { return f.Name }, func(after string) (client.Page[client.Field], error) {
		return c.Hash(key).ItemsPage(ctx, client.Span{After: after, Limit: 400}, client.Read{})
	})
	checkPages(t, names, nameScored, func(after string) (client.Page[client.Scored], error) {
		return c.ZSet(key).ItemsPage(ctx, client.Span{After: after, Limit: 400}, client.Read{})
	})
	for isHighest, want := range map[bool][]string{false: names, true: reversed} {
		checkPages(t, want, nameScored, func(after string) (client.Page[client.Scored], error) {
			return c.ZSet(key).ByScorePage(ctx, client.Scores{After: after, Limit: 370, Highest: isHighest}, client.Read{})
		})
	}

	t.Run("iterators fetch only what their limit needs", func(t *testing.T) {
		var requested atomic.Int64
		proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			limit, _ := strconv.ParseInt(r.URL.Query().Get("limit"), 10, 64) // other requests count as 0
			requested.Add(limit)
			cluster.ServeHTTP(w, r)
		}))
		defer proxy.Close()
		c, _ := client.New([]string{proxy.URL}, client.Config{Transport: &http.Transport{}})
		defer c.Close()
		for _, l := range []client.List{{Limit: 50}, {Limit: 50, Page: 20}, {Limit: 1003}} {
			requested.Store(0)
			keys := collectNames(t, c.Scan(ctx, "keys", l), nameEntry)
			items := collectNames(t, c.ZSet(key).ByScore(ctx, client.Scores{Limit: l.Limit}, client.Read{}), nameScored)
			if !slices.Equal(keys, names[:l.Limit]) || !slices.Equal(items, keys) || requested.Load() != int64(2*l.Limit) {
				t.Errorf("%+v: requested %d, and got %d keys and %d items", l, requested.Load(), len(keys), len(items))
			}
		}
	})
}
