package client_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/starling-kv/starling/client"
)

// items merges sibling carts by returning the union of their items.
func items(carts []client.Sibling) []string {
	all := map[string]bool{}
	for _, cart := range carts {
		for item := range strings.FieldsSeq(string(cart.Data)) {
			all[item] = true
		}
	}
	return slices.Sorted(maps.Keys(all))
}

// Two concurrent writes leave two siblings. Update receives both and stores the merged value.
func ExampleClient_Update() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	cart := client.Key{Bucket: "carts", Name: "bob"}
	for _, item := range []string{"milk", "eggs"} { // writes without a causal context simulate two clients that write concurrently
		if _, err := c.Put(ctx, cart, client.Value{Data: []byte(item)}, client.Write{Blind: true}); err != nil {
			panic(err)
		}
	}
	_, err = c.Update(ctx, cart, func(old client.Object) (client.Value, error) {
		return client.Value{Data: []byte(strings.Join(append(items(old.Siblings), "flour"), " "))}, nil
	}, client.Write{})
	if err != nil {
		panic(err)
	}
	value, err := c.GetOne(ctx, cart, client.Read{})
	if err != nil {
		panic(err)
	}
	fmt.Printf("%s\n", value.Data)
	// Output: eggs milk flour
}

// This example merges the siblings of concurrent writes while reading.
func ExampleClient_GetMerged() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	cart := client.Key{Bucket: "carts", Name: "cleo"}
	for _, item := range []string{"milk", "eggs"} {
		if _, err := c.Put(ctx, cart, client.Value{Data: []byte(item)}, client.Write{Blind: true}); err != nil {
			panic(err)
		}
	}
	merge := func(carts []client.Sibling) (client.Value, error) {
		return client.Value{Data: []byte(strings.Join(items(carts), " "))}, nil
	}
	value, err := c.GetMerged(ctx, cart, merge, client.Read{})
	if err != nil {
		panic(err)
	}
	fmt.Printf("%s\n", value.Data)
	// Output: eggs milk
}

// This example stores the content of an io.Reader as a value, and reads the value back as a stream.
func ExampleReadValue() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	poem, err := client.ReadValue(strings.NewReader("a flock without a leader\n")) // any io.Reader works, such as an *os.File
	if err != nil {
		panic(err)
	}
	poem.ContentType = "text/plain"
	key := client.Key{Bucket: "poems", Name: "starling"}
	if _, err := c.Put(ctx, key, poem, client.Write{}); err != nil {
		panic(err)
	}
	value, err := c.GetOne(ctx, key, client.Read{})
	if err != nil {
		panic(err)
	}
	if _, err := io.Copy(os.Stdout, value.Reader()); err != nil {
		panic(err)
	}
	// Output: a flock without a leader
}
