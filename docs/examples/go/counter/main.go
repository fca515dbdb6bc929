// Counter increments a counter concurrently, sends every increment twice, and checks that each counts once.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

const visits = 20

// countVisit adds 1 to the counter. All requests with the same write ID count as one increment.
//
// The client generates an ID for its own retries, so most programs can pass client.Write{}. Choose the ID
// yourself if your program may repeat the call, which it can do for up to two minutes.
func countVisit(ctx context.Context, counter client.Counter) error {
	write := client.Write{WriteID: kv.NewWriteID(time.Now(), rand.Uint64)}
	if _, err := counter.Add(ctx, 1, write); err != nil && client.OutcomeOf(err) != kv.Unknown {
		return err // the increment was certainly not applied
	}
	// A real program repeats the call only after an unknown outcome. This one always does, to show that it is safe.
	if _, err := counter.Add(ctx, 1, write); err != nil {
		return fmt.Errorf("the visit may have been counted: %w", err)
	}
	return nil
}

func run(nodes []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		return err
	}
	defer c.Close()
	counter := c.Counter(client.Key{Bucket: "example-counters", Name: fmt.Sprint("visits-", rand.Uint64())})

	var visitors sync.WaitGroup
	errs := make([]error, visits)
	for i := range visits {
		visitors.Go(func() { errs[i] = countVisit(ctx, counter) })
	}
	visitors.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}

	total, err := counter.Get(ctx, client.Read{})
	for err == nil && total.Whole > visits { // a retry may appear twice until the replicas synchronize
		time.Sleep(time.Second)
		total, err = counter.Get(ctx, client.Read{})
	}
	if err != nil {
		return fmt.Errorf("wait until the counter is %d: %w", visits, err)
	}
	if total.Whole != visits {
		return fmt.Errorf("the counter is %d, want %d", total.Whole, visits)
	}
	log.Printf("%d increments were each sent twice, and the counter is %d", visits, total.Whole)
	return nil
}

func main() {
	nodes := flag.String("nodes", "127.0.0.1:8701,127.0.0.1:8702,127.0.0.1:8703", "the nodes' HTTP addresses")
	flag.Parse()
	log.SetFlags(0)
	if err := run(strings.Split(*nodes, ",")); err != nil {
		log.Fatal(err)
	}
}
