package clienttest_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
)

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
