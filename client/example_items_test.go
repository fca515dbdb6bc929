package client_test

import (
	"context"
	"fmt"
	"time"

	"github.com/starling-kv/starling/client"
)

func ExampleClient_Counter() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	visits := c.Counter(client.Key{Bucket: "site", Name: "visits"}) //nolint:promlinter // not a Prometheus counter
	for range 3 {
		if _, err := visits.Add(ctx, 5, client.Write{}); err != nil {
			panic(err)
		}
	}
	n, err := visits.Get(ctx, client.Read{})
	fmt.Println(n, err)
	// Output: 15 <nil>
}

func ExampleClient_Set() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	cart := c.Set(client.Key{Bucket: "carts", Name: "eve"})
	if _, err := cart.Add(ctx, []string{"tea", "milk", "egg"}, client.Write{}); err != nil {
		panic(err)
	}
	if _, err := cart.Remove(ctx, []string{"egg"}, client.Write{}); err != nil {
		panic(err)
	}
	for item, err := range cart.Items(ctx, client.Span{}, client.Read{}) {
		if err != nil {
			panic(err)
		}
		fmt.Println(item)
	}
	// Output:
	// milk
	// tea
}

// This example uses an exclusive (create-only) write as a lock. The lock has one holder until the holder
// releases it or its TTL expires.
func ExampleWrite_exclusive() {
	ctx := context.Background()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	lock := client.Key{Bucket: "locks", Name: "report"}
	held, err := c.Put(ctx, lock, client.Value{Data: []byte("n1")}, client.Write{Exclusive: true, TTL: time.Minute})
	fmt.Println("first:", err == nil)
	_, err = c.Put(ctx, lock, client.Value{Data: []byte("n2")}, client.Write{Exclusive: true, TTL: time.Minute})
	fmt.Println("second:", client.CodeOf(err))

	// Deleting with the causal context of the write that acquired the lock releases only this holder's lock.
	_, err = c.Delete(ctx, lock, client.Write{Context: held.Context})
	fmt.Println("released:", err == nil)
	// Output:
	// first: true
	// second: precondition
	// released: true
}
