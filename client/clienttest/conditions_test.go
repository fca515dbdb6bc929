package clienttest_test

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

// A lock in a default bucket cannot be renewed or released by its ETag alone. Both remedies in the error work.
func TestETagNeedsContextOrHomes(t *testing.T) {
	c := clienttest.New(t).Client
	held, err := c.Put(t.Context(), lock, client.Value{}, client.Write{IfNoneMatch: "*", TTL: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	for _, w := range []client.Write{{IfMatch: held.ETag}, {IfMatch: held.ETag, R: "2"}, {IfMatch: held.ETag, Overwrite: true}} {
		_, putErr := c.Put(t.Context(), lock, client.Value{}, w)
		_, deleteErr := c.Delete(t.Context(), lock, w)
		for _, err := range []error{putErr, deleteErr} {
			if client.CodeOf(err) != kv.CodeContextRequired || client.OutcomeOf(err) != kv.NotApplied ||
				!strings.Contains(err.Error(), "starling bucket set locks --home") || !strings.Contains(err.Error(), "X-Starling-Context") {
				t.Errorf("%+v: %v", w, err)
			}
		}
	}
	if held, err = c.Put(t.Context(), lock, client.Value{}, client.Write{IfMatch: held.ETag, Context: held.Context}); err != nil {
		t.Fatalf("with a context: %v", err)
	}
	if _, err := c.PutBucket(t.Context(), lock.Bucket, client.Properties{Home: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Put(t.Context(), lock, client.Value{}, client.Write{IfMatch: held.ETag, TTL: time.Hour}); err != nil {
		t.Errorf("with homes: %v", err)
	}
}

// Without a majority, several creations could succeed. Only an update accepts that.
func TestCreationNeedsMajority(t *testing.T) {
	c := clienttest.New(t).Client
	if _, err := c.PutBucket(t.Context(), "fast", client.Properties{W: "1"}); err != nil {
		t.Fatal(err)
	}
	create := func(client.Object) (client.Value, error) { return client.Value{}, nil }
	for name, w := range map[string]client.Write{"fast": {}, "one": {W: "1"}, "sloppy": {Sloppy: true}, "local": {W: "local_quorum"}} {
		key, conditional := client.Key{Bucket: name, Name: "updated"}, w
		conditional.IfNoneMatch = "*"
		_, putErr := c.Put(t.Context(), key, client.Value{}, conditional)
		_, updateErr := c.Update(t.Context(), key, create, conditional)
		if client.CodeOf(putErr) != kv.CodeBadRequest || client.CodeOf(updateErr) != kv.CodeBadRequest {
			t.Errorf("%s: Put returned %v, and Update %v", name, putErr, updateErr)
		}
		if _, err := c.Update(t.Context(), key, create, w); err != nil {
			t.Errorf("%s: Update: %v", name, err)
		}
		key.Name = "unique"
		if _, err := c.Put(t.Context(), key, client.Value{}, client.Write{IfNoneMatch: "*", W: "quorum"}); err != nil {
			t.Errorf("%s: with w=quorum: %v", name, err)
		}
	}
}
