package client_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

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
