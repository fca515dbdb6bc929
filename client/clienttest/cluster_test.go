package clienttest_test

import (
	"errors"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var (
	ann  = client.Key{Bucket: "carts", Name: "a//b/../%2f \xff"}
	lock = client.Key{Bucket: "locks", Name: "job"}
)

// TestCluster covers the features that are specific to clienttest. The scenarios in cmd/starling/internal/cli compare its
// handling of values with a real node's.
func TestCluster(t *testing.T) {
	c := clienttest.New(t)
	if _, err := c.Client.Put(t.Context(), ann, client.Value{Data: []byte("milk")}, client.Write{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	own, err := client.New([]string{c.URL}, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer own.Close()
	if v, err := own.GetOne(t.Context(), ann, client.Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("read with a separate client: %+v, %v", v, err)
	}
	c.Advance(time.Hour)
	if v, err := own.GetOne(t.Context(), ann, client.Read{}); !client.IsNotFound(err) {
		t.Errorf("after the TTL: %+v, %v", v, err)
	}
	id := kv.NewWriteID(time.Now(), rand.Uint64)
	for range 2 {
		w, err := own.Put(t.Context(), ann, client.Value{Data: []byte("eggs")}, client.Write{N: 5, W: "4", Blind: true, WriteID: id})
		if err != nil || w.Siblings > 1 {
			t.Errorf("write after Advance: %+v, %v", w, err)
		}
	}
	at, err := own.Expire(t.Context(), ann, time.Hour, client.Write{})
	if left := time.Until(at).Round(time.Minute); err != nil || left != 2*time.Hour {
		t.Errorf("the key expires in %v, %v; want 2h", left, err)
	}
	if _, err := own.Put(t.Context(), lock, client.Value{}, client.Write{Exclusive: true, TTL: time.Hour}); err != nil {
		t.Error(err)
	}
	if v, err := own.GetOne(t.Context(), lock, client.Read{}); err != nil || time.Until(v.Expires).Round(time.Minute) != 2*time.Hour {
		t.Errorf("lock after Advance: %+v, %v", v, err)
	}
	if _, err := clienttest.New(t).Client.Get(t.Context(), ann, client.Read{}); !client.IsNotFound(err) {
		t.Errorf("another cluster: %v", err)
	}
}

// A test can put the cluster behind its own HTTP handler.
func TestHandler(t *testing.T) {
	c, asked := clienttest.New(t), 0
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked++
		c.ServeHTTP(w, r)
	}))
	defer server.Close()
	own, err := client.New([]string{server.URL}, client.Config{Discovery: client.DiscoveryOff})
	if err != nil {
		t.Fatal(err)
	}
	defer own.Close()
	// One request fetches the time, and two verify that the handler keeps the key's name.
	if _, err := own.Put(t.Context(), ann, client.Value{Data: []byte("milk")}, client.Write{Blind: true}); err != nil || asked != 4 {
		t.Errorf("%d requests, %v", asked, err)
	}
	if v, err := c.Client.GetOne(t.Context(), ann, client.Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("%+v, %v", v, err)
	}
}

func TestBuckets(t *testing.T) {
	c := clienttest.New(t).Client
	if _, err := c.PutBucket(t.Context(), "carts", client.Properties{Policy: "lww"}); err != nil {
		t.Fatal(err)
	}
	for _, data := range []string{"milk", "eggs"} {
		if _, err := c.Put(t.Context(), ann, client.Value{Data: []byte(data)}, client.Write{Blind: true}); err != nil {
			t.Fatal(err)
		}
	}
	if v, err := c.GetOne(t.Context(), ann, client.Read{}); err != nil || string(v.Data) != "eggs" {
		t.Errorf("%+v, %v", v, err)
	}
	if _, err := c.DeleteBucket(t.Context(), "carts", false); err == nil {
		t.Error("a bucket with keys was deleted")
	}
	if _, err := c.DeleteBucket(t.Context(), "carts", true); err != nil {
		t.Error(err)
	}
}

// Concurrent calls share a connection, on which the node may read several keys together.
func TestRefuseAppliesToConcurrentCalls(t *testing.T) {
	c := clienttest.New(t)
	c.Refuse(func(method string, key kv.Key) *kv.Error {
		if method == http.MethodGet && key.Name == "0" {
			return &kv.Error{Code: kv.CodeBadRequest}
		}
		return nil
	})
	var callers sync.WaitGroup
	for i := range 16 {
		callers.Go(func() {
			key := client.Key{Bucket: "b", Name: strconv.Itoa(i)}
			for round := range 30 {
				want := key.Name + "." + strconv.Itoa(round)
				_, putErr := c.Client.Put(t.Context(), key, client.Value{Data: []byte(want)}, client.Write{})
				got, err := c.Client.GetOne(t.Context(), key, client.Read{})
				if isRefused := client.CodeOf(err) == kv.CodeBadRequest; putErr != nil || isRefused != (i == 0) || i > 0 && string(got.Data) != want {
					t.Errorf("read %q after writing %q: %v, %v", got.Data, want, putErr, err)
					return
				}
			}
		})
	}
	callers.Wait()
}

func TestRefuse(t *testing.T) {
	c := clienttest.New(t)
	full := &kv.Error{Code: kv.CodeDiskFull, Message: "no room"}
	asked := 0
	c.Refuse(func(method string, key kv.Key) *kv.Error {
		if asked++; method == http.MethodPut && key == ann {
			return full
		}
		return nil
	})
	_, err := c.Client.Put(t.Context(), ann, client.Value{}, client.Write{Blind: true})
	if client.CodeOf(err) != kv.CodeDiskFull || client.OutcomeOf(err) != kv.NotApplied || asked != 1 {
		t.Errorf("refused %d times: %v", asked, err)
	}
	full.Outcome = kv.Unknown
	twice, err := client.New([]string{c.URL}, client.Config{Attempts: 2})
	if err != nil {
		t.Fatal(err)
	}
	defer twice.Close()
	_, err = twice.Put(t.Context(), ann, client.Value{}, client.Write{Blind: true})
	if failed := (*client.Error)(nil); !errors.As(err, &failed) || failed.Outcome != kv.Unknown || failed.Attempts != 2 {
		t.Errorf("refusal with outcome unknown: %v", err)
	}
	full.Code, full.Outcome = kv.CodeQuorumUnreached, ""
	_, err = c.Client.Delete(t.Context(), ann, client.Write{Overwrite: true})
	if !client.IsNotFound(err) && err != nil {
		t.Errorf("another method was refused: %v", err)
	}
	_, err = twice.Put(t.Context(), ann, client.Value{}, client.Write{Blind: true})
	if e := (*kv.Error)(nil); !errors.As(err, &e) || e.Outcome != kv.NotApplied || e.RetryAfter != 0 {
		t.Errorf("temporary refusal: %+v", e)
	}
	c.Refuse(nil)
	if _, err := c.Client.Put(t.Context(), ann, client.Value{}, client.Write{}); err != nil {
		t.Error(err)
	}
}

// A cluster works inside a synctest bubble, also when one process runs several bubbles.
func TestBubble(t *testing.T) {
	for range 2 {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.New(t)
			if _, err := c.Client.Put(t.Context(), ann, client.Value{Data: []byte("milk")}, client.Write{TTL: time.Hour}); err != nil {
				t.Fatal(err)
			}
			if v, err := c.Client.GetOne(t.Context(), ann, client.Read{}); err != nil || string(v.Data) != "milk" {
				t.Errorf("%+v, %v", v, err)
			}
			c.Advance(time.Hour)
			if v, err := c.Client.GetOne(t.Context(), ann, client.Read{}); !client.IsNotFound(err) {
				t.Errorf("after the TTL: %+v, %v", v, err)
			}
		})
	}
}
