package client_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
)

// addTag adds a tag to a post, as the example in docs/go-client.md does.
func addTag(ctx context.Context, c *client.Client, post, tag string) error {
	key := client.Key{Bucket: "tags", Name: post}
	_, err := c.Update(ctx, key, func(current client.Object) (client.Value, error) {
		tags := []string{tag}
		for _, sibling := range current.Siblings { // no siblings for a new key, several after concurrent writes
			tags = append(tags, strings.Fields(string(sibling.Data))...)
		}
		slices.Sort(tags)
		return client.Value{Data: []byte(strings.Join(slices.Compact(tags), " "))}, nil
	}, client.Write{})
	return err
}

func TestUpdateExampleLosesNoUpdate(t *testing.T) {
	cluster := clienttest.Start()
	defer cluster.Close()
	c, err := client.New([]string{cluster.URL}, client.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	const writers, additions = 4, 5
	failures := make(chan error, writers)
	for w := range writers {
		go func() {
			var err error
			for i := 0; i < additions && err == nil; i++ {
				err = addTag(t.Context(), c, "post-7", fmt.Sprintf("tag-%d-%d", w, i))
			}
			failures <- err
		}()
	}
	for range writers {
		if err := <-failures; err != nil {
			t.Error(err)
		}
	}
	post, err := c.Get(t.Context(), client.Key{Bucket: "tags", Name: "post-7"}, client.Read{})
	if got := items(post.Siblings); err != nil || len(got) != writers*additions {
		t.Errorf("the post has %d of %d tags: %v", len(got), writers*additions, err)
	}
}

// updateAgainst stores a session, and updates it. Between the update's first read and its write, it calls rival.
func updateAgainst(t *testing.T, c *client.Client, key client.Key, w client.Write, rival func() error) error {
	t.Helper()
	if _, err := c.Put(t.Context(), key, client.Value{Data: []byte("old")}, client.Write{TTL: time.Minute}); err != nil {
		t.Fatal(err)
	}
	_, err := c.Update(t.Context(), key, func(client.Object) (client.Value, error) {
		err := rival()
		rival = func() error { return nil }
		return client.Value{Data: []byte("new")}, err
	}, w)
	return err
}

func TestUpdateKeepsConcurrentRenewal(t *testing.T) {
	cluster := clienttest.Start()
	defer cluster.Close()
	c := cluster.Client
	for bucket, properties := range map[string]client.Properties{"siblings": {}, "lww": {Policy: "lww"}, "home": {Policy: "lww", Home: true}} {
		if _, err := c.PutBucket(t.Context(), bucket, properties); err != nil {
			t.Fatal(err)
		}
		key := client.Key{Bucket: bucket, Name: "ann"}
		renew := func() error { _, err := c.Expire(t.Context(), key, time.Hour, client.Write{}); return err }
		if err := updateAgainst(t, c, key, client.Write{}, renew); err != nil {
			t.Fatal(err)
		}
		cluster.Advance(30 * time.Minute)
		if got, err := c.GetOne(t.Context(), key, client.Read{}); err != nil || string(got.Data) != "new" {
			t.Errorf("%s, before the renewed expiry: %q, %v", bucket, got.Data, err)
		}
		cluster.Advance(31 * time.Minute)
		if _, err := c.GetOne(t.Context(), key, client.Read{}); !client.IsNotFound(err) {
			t.Errorf("%s, after the renewed expiry: %v", bucket, err)
		}
	}
}

func TestUpdateWithIfMatchRevivesNoKey(t *testing.T) {
	cluster := clienttest.Start()
	defer cluster.Close()
	c, key := cluster.Client, client.Key{Bucket: "sessions", Name: "ann"}
	logOut := func() error { _, err := c.Delete(t.Context(), key, client.Write{}); return err }
	if err := updateAgainst(t, c, key, client.Write{IfMatch: "*"}, logOut); !client.IsNotFound(err) {
		t.Errorf("update: %v, want not found", err)
	}
	if _, err := c.Get(t.Context(), key, client.Read{}); !client.IsNotFound(err) {
		t.Errorf("get: %v, want not found", err)
	}
}
