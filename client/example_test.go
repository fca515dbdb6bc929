package client_test

import (
	"context"
	"fmt"

	"github.com/starling-kv/starling/client"
)

// nodes lists some nodes of the cluster. These are the addresses of "starling dev".
var nodes = []string{"127.0.0.1:8701", "127.0.0.1:8702"}

func Example() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	cart := client.Key{Bucket: "carts", Name: "ann"}
	if _, err := c.Put(ctx, cart, client.Value{Data: []byte("milk")}, client.Write{}); err != nil {
		panic(err)
	}
	value, err := c.GetOne(ctx, cart, client.Read{})
	if err != nil {
		panic(err)
	}
	fmt.Printf("%s\n", value.Data)

	if _, err := c.Delete(ctx, cart, client.Write{}); err != nil {
		panic(err)
	}
	_, err = c.GetOne(ctx, cart, client.Read{})
	fmt.Println("gone:", client.IsNotFound(err))
	// Output:
	// milk
	// gone: true
}
