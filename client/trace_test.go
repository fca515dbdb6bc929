package client_test

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

func TestEachAttemptHasATrace(t *testing.T) {
	cluster, key := clienttest.New(t), client.Key{Bucket: "carts", Name: "ann"}
	var refused atomic.Bool
	cluster.Refuse(func(method string, _ kv.Key) *kv.Error {
		if method != http.MethodPut || refused.Swap(true) {
			return nil
		}
		return &kv.Error{Code: kv.CodeTimeout}
	})
	c := cluster.Client
	var got []string
	ctx := client.WithTrace(t.Context(), func(a client.TracedAttempt) {
		found, err := c.FetchTrace(t.Context(), a, 10*time.Second)
		if err != nil || found.ID != a.TraceID || found.Error != string(client.CodeOf(a.Err)) {
			t.Fatalf("%+v has the trace %+v, %v", a, found, err)
		}
		got = append(got, fmt.Sprint(found.Command, " ", found.Status))
	})
	_, putErr := c.Put(ctx, key, client.Value{Data: []byte("milk")}, client.Write{})
	_, getErr := c.Session("").Get(ctx, key, client.Read{})
	_, listErr := c.Buckets(ctx) // has no trace
	if err := errors.Join(putErr, getErr, listErr); err != nil {
		t.Fatal(err)
	}
	if want := []string{"HEAD /kv/ 404", "PUT /kv/ 504", "PUT /kv/ 204", "GET /kv/ 200"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
