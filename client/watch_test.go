package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
)

// A watch reports existing keys and later changes, and can resume from a cursor.
func TestWatch(t *testing.T) {
	c := clienttest.New(t).Client
	put := func(name, data string) {
		t.Helper()
		if _, err := c.Put(t.Context(), client.Key{Bucket: "carts", Name: name}, client.Value{Data: []byte(data)}, client.Write{}); err != nil {
			t.Fatal(err)
		}
	}
	put("ann", "milk")
	put("bob", "tea")
	cursor := expectEvent(t, c, client.Watch{Prefix: "a"}, "ann", []byte("milk"))
	large := bytes.Repeat([]byte("x"), 10_000)
	put("bob", "coffee")
	put("ann", string(large))
	cursor = expectEvent(t, c, client.Watch{Prefix: "a", Cursor: cursor}, "ann", large)
	if _, err := c.Delete(t.Context(), client.Key{Bucket: "carts", Name: "ann"}, client.Write{}); err != nil {
		t.Fatal(err)
	}
	expectEvent(t, c, client.Watch{Prefix: "a", Cursor: cursor}, "ann", nil)
}

// expectEvent checks the first event of a watch and returns its cursor. A nil data means that the key must be
// deleted.
func expectEvent(t *testing.T, c *client.Client, w client.Watch, name string, data []byte) string {
	t.Helper()
	for e, err := range c.Watch(t.Context(), "carts", w) {
		if err != nil {
			t.Fatal(err)
		}
		if e.Key.Name != name || e.Deleted != (data == nil) || data != nil && !bytes.Equal(e.Siblings[0].Data, data) {
			t.Fatalf("got event %v, %.30v, want %s %.30q", e.Key, e, name, data)
		}
		return e.Cursor
	}
	return ""
}

// A watch must deliver all keys even if they fill many pages, both when it lists the existing keys and when
// it catches up on missed changes.
func TestWatchManyKeys(t *testing.T) {
	const keys = 1500
	c, cursor := clienttest.New(t).Client, ""
	for _, value := range []string{"first", "second"} {
		for i := range keys {
			key := client.Key{Bucket: "carts", Name: strconv.Itoa(i)}
			if _, err := c.Put(t.Context(), key, client.Value{Data: []byte(value)}, client.Write{Overwrite: true}); err != nil {
				t.Fatal(err)
			}
		}
		seen, events := make(map[string]bool), 0
		for e, err := range c.Watch(t.Context(), "carts", client.Watch{Cursor: cursor}) {
			if events++; err != nil || events > 2*keys || string(e.Siblings[0].Data) != value {
				t.Fatalf("event %d, after %d different keys: %v, %v", events, len(seen), e, err)
			}
			if seen[e.Key.Name], cursor = true, e.Cursor; len(seen) == keys {
				break
			}
		}
	}
}

// A watch must report keys that expire between two of the client's polling requests.
func TestWatchReportsExpiry(t *testing.T) {
	cluster := clienttest.New(t)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	c, cursor := cluster.Client, ""
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	expect := func(name string, expired bool) {
		t.Helper()
		for e, err := range c.Watch(ctx, "carts", client.Watch{Cursor: cursor}) {
			if check(nil, err); e.Expired != e.Deleted || e.Expired && !expired {
				t.Fatalf("got %+v while waiting for %s", e, name)
			}
			if cursor = e.Cursor; e.Key.Name == name && e.Expired == expired {
				return
			}
		}
	}
	value, set := client.Key{Bucket: "carts", Name: "value"}, client.Key{Bucket: "carts", Name: "set"}
	check(c.Put(ctx, value, client.Value{Data: []byte("milk")}, client.Write{TTL: time.Hour}))
	expect("value", false)
	cluster.Advance(2 * time.Hour)
	expect("value", true)
	check(c.Put(ctx, value, client.Value{Data: []byte("tea")}, client.Write{TTL: time.Hour, Overwrite: true}))
	expect("value", false)
	cluster.Advance(2 * time.Hour)
	expect("value", true)

	check(c.Set(set).Add(ctx, []string{"milk"}, client.Write{}))
	check(c.Expire(ctx, set, time.Hour, client.Write{}))
	expect("set", false)
	cluster.Advance(2 * time.Hour)
	expect("set", true)
}

func TestWatchReportsUnreadablePartitions(t *testing.T) {
	pages := map[string]string{
		"":  `{"events":[],"cursor":"1","unreadable_partitions":[3,7]}`,
		"1": `{"events":[{"key":"ann"}],"cursor":"2","unreadable_partitions":[3,7]}`,
		"2": `{"events":[{"key":"bob"}],"cursor":"3","unreadable_partitions":[9]}`,
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, pages[r.URL.Query().Get("since")])
	}))
	defer server.Close()
	var reported []int
	c, err := client.New([]string{server.URL}, client.Config{OnRetry: func(err error) {
		if e, ok := errors.AsType[*client.UnreadableError](err); ok {
			reported = append(reported, e.Partitions...)
		}
	}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for e, err := range c.Watch(t.Context(), "carts", client.Watch{}) {
		if err != nil {
			t.Fatal(err)
		}
		if e.Key.Name == "bob" {
			break
		}
	}
	if want := []int{3, 7, 9}; !slices.Equal(reported, want) {
		t.Errorf("OnRetry received the partitions %v, want %v", reported, want)
	}
}

// Every event names the collections beside a key's value, whether the key existed before the watch or its value changes.
func TestWatchReportsCollectionsAndSynced(t *testing.T) {
	c, key := clienttest.New(t).Client, client.Key{Bucket: "carts", Name: "ann"}
	put := func() {
		if _, err := c.Put(t.Context(), key, client.Value{Data: []byte("v")}, client.Write{}); err != nil {
			t.Fatal(err)
		}
	}
	put()
	if _, err := c.Set(key).Add(t.Context(), []string{"milk"}, client.Write{}); err != nil {
		t.Fatal(err)
	}
	var got []string
	for e, err := range c.Watch(t.Context(), "carts", client.Watch{Synced: true}) {
		if got = append(got, fmt.Sprint(len(e.Siblings), e.Holds, e.Synced, err)); len(got) == 3 {
			break
		}
		if e.Synced {
			put()
		}
	}
	if want := []string{"1 [set] false <nil>", "0 [] true <nil>", "1 [set] false <nil>"}; !slices.Equal(got, want) {
		t.Errorf("got the events %q, want %q", got, want)
	}
}
