package client

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

func TestBuckets(t *testing.T) {
	const carts = `{"bucket":"carts","policy":"lww","n":5,"r":"quorum","w":3,"ttl":"36h","max_value":9,"max_siblings":8,
		"strict":true,"n_in_use":[3,5],"n_pending":["n1"],"modified":"2026-11-22T10:00:00Z","unheard":["n3"]}`
	want := Bucket{
		Properties: Properties{Policy: PolicyLWW, N: 5, R: "quorum", W: "3", TTL: 36 * time.Hour, MaxValue: 9, MaxSiblings: 8},
		Name:       "carts", Strict: true, NInUse: []int{3, 5}, NPending: []string{"n1"},
		Modified: time.Date(2026, 11, 22, 10, 0, 0, 0, time.UTC), Unheard: []string{"n3"},
	}
	c, tr := newScriptedClient(t, step{status: 503}, step{status: 200, body: carts}, step{status: 200, body: carts},
		step{status: 200, body: `{"buckets":[` + carts + `]}`}, step{status: 200, body: `{"bucket":"carts","deleted":true,"unheard":["n3"]}`})
	if got, err := c.PutBucket(t.Context(), "carts", want.Properties); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("put: %+v, %v", got, err)
	}
	if got, err := c.Bucket(t.Context(), "carts"); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("get: %+v, %v", got, err)
	}
	if got, err := c.Buckets(t.Context()); err != nil || !reflect.DeepEqual(got, []Bucket{want}) {
		t.Errorf("list: %+v, %v", got, err)
	}
	if got, err := c.DeleteBucket(t.Context(), "carts", true); err != nil || !reflect.DeepEqual(got, want.Unheard) {
		t.Errorf("delete: %+v, %v", got, err)
	}
	asked := make([]string, len(tr.requests))
	for i, a := range tr.requests {
		asked[i] = strings.TrimRight(a.method+" "+a.path+" "+a.query, " ")
	}
	wantAsked := []string{
		"PUT /v1/buckets/carts", "PUT /v1/buckets/carts", "GET /v1/buckets/carts", "GET /v1/buckets", "DELETE /v1/buckets/carts keep_keys=true",
	}
	const properties = `{"policy":"lww","n":5,"r":"quorum","w":"3","ttl":"36h0m0s","max_value":9,"max_siblings":8}`
	if !slices.Equal(asked, wantAsked) || tr.requests[0].body != properties {
		t.Errorf("requests were %q, the first with the body %s", asked, tr.requests[0].body)
	}
}

func TestBucketErrors(t *testing.T) {
	c, _ := newScriptedClient(t, step{status: 404, body: `{"code":"not_found"}`, header: "Content-Type: application/json"})
	if _, err := c.Bucket(t.Context(), "a b"); err == nil || !strings.HasPrefix(err.Error(), `get bucket a b: bucket "a b": use letters`) {
		t.Errorf("%v", err)
	}
	if _, err := c.Bucket(t.Context(), "carts"); !IsNotFound(err) || CodeOf(err) != kv.CodeNotFound {
		t.Errorf("%v", err)
	}
}
