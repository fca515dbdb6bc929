package client_test

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
)

// addToCart is the example in the project's README.
func addToCart(ctx context.Context, c *client.Client, user, item string) error {
	key := client.Key{Bucket: "carts", Name: user}
	_, err := c.Update(ctx, key, func(cart client.Object) (client.Value, error) {
		items := []string{item}
		for _, sibling := range cart.Siblings { // no siblings for a new key, several after concurrent writes
			items = append(items, strings.Fields(string(sibling.Data))...)
		}
		slices.Sort(items)
		return client.Value{Data: []byte(strings.Join(slices.Compact(items), " "))}, nil
	}, client.Write{})
	return err
}

func TestReadmeShowsTheTestedExample(t *testing.T) {
	readme, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	source, err := os.ReadFile("readme_test.go")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(readme), "```go\n")
	example, _, _ = strings.Cut(example, "```")
	if !strings.HasPrefix(example, "func addToCart(") || !strings.Contains(string(source), example) {
		t.Errorf("the Go example in README.md differs from addToCart in this file:\n%s", example)
	}
}

func TestReadmeExampleLosesNoUpdate(t *testing.T) {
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
				err = addToCart(t.Context(), c, "ann", fmt.Sprintf("item-%d-%d", w, i))
			}
			failures <- err
		}()
	}
	for range writers {
		if err := <-failures; err != nil {
			t.Error(err)
		}
	}
	cart, err := c.Get(t.Context(), client.Key{Bucket: "carts", Name: "ann"}, client.Read{})
	if got := items(cart.Siblings); err != nil || len(got) != writers*additions {
		t.Errorf("the cart has %d of %d items: %v", len(got), writers*additions, err)
	}
}
