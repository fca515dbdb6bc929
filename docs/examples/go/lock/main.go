// Lock acquires, renews and releases a lock. It checks that the lock has one holder at a time, and that a
// holder whose lock has expired cannot disturb the next one.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

var errNotHeld = errors.New("the lock has expired or has another holder")

// A lock is a key in a linearizable bucket. Its TTL frees it if the holder crashes.
type lock struct {
	client *client.Client
	key    client.Key
	ttl    time.Duration

	held    client.Written // the latest successful write, whose ETag identifies this holder
	expires time.Time      // the protected work must stop before this time
}

// acquire waits until it holds the lock, or until ctx is done.
func (l *lock) acquire(ctx context.Context) error {
	for {
		// After an unknown outcome, we do not hold the lock. If that write was stored, its TTL removes it.
		err := l.write(ctx, client.Write{Exclusive: true, TTL: l.ttl})
		if !errors.Is(err, errNotHeld) && client.OutcomeOf(err) != kv.Unknown {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(100*time.Millisecond + rand.N(200*time.Millisecond)): // keeps the waiting clients apart
		}
	}
}

// renew restarts the TTL. After any error, the caller must stop the protected work.
func (l *lock) renew(ctx context.Context) error {
	if l.held.ETag == "" { // without an ETag, the write would be unconditional
		return errNotHeld
	}
	return l.write(ctx, client.Write{IfMatch: l.held.ETag, TTL: l.ttl})
}

// release frees the lock, unless it has already expired or has another holder.
func (l *lock) release(ctx context.Context) error {
	if l.held.ETag == "" {
		return nil
	}
	_, err := l.client.Delete(ctx, l.key, client.Write{IfMatch: l.held.ETag})
	l.held, l.expires = client.Written{}, time.Time{}
	if client.CodeOf(err) == kv.CodePrecondition {
		return nil
	}
	return err
}

func (l *lock) write(ctx context.Context, w client.Write) error {
	sent := time.Now() // the TTL may start as early as the first attempt
	held, err := l.client.Put(ctx, l.key, client.Value{Data: []byte("locked")}, w)
	switch {
	case client.CodeOf(err) == kv.CodePrecondition:
		return errNotHeld
	case err != nil:
		return err
	}
	l.held, l.expires = held, sent.Add(l.ttl)
	return nil
}

// checkTakeover lets the first holder stall for longer than its TTL, while the second waits for the lock.
func checkTakeover(ctx context.Context, first, second *lock) error {
	if err := first.acquire(ctx); err != nil {
		return err
	}
	if err := second.acquire(ctx); err != nil {
		return err
	}
	if time.Now().Before(first.expires) {
		return errors.New("the lock has two holders")
	}
	if err := first.renew(ctx); !errors.Is(err, errNotHeld) {
		return errors.Join(errors.New("the renewal of an expired lock was not rejected"), err)
	}
	if err := first.release(ctx); err != nil {
		return err
	}
	for range 3 {
		// Do one step of the protected work here, and finish it before second.expires.
		if err := second.renew(ctx); err != nil {
			return fmt.Errorf("renew the lock: %w", err)
		}
	}
	return second.release(ctx)
}

func run(nodes []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c, err := client.New(nodes, client.Config{})
	if err != nil {
		return err
	}
	defer c.Close()
	// Only a linearizable bucket can renew and release a lock by its ETag.
	if _, err := c.PutBucket(ctx, "example-locks", client.Properties{Home: true}); err != nil {
		return err
	}
	key := client.Key{Bucket: "example-locks", Name: fmt.Sprint("report-", rand.Uint64())}

	err = checkTakeover(ctx, &lock{client: c, key: key, ttl: time.Second}, &lock{client: c, key: key, ttl: 30 * time.Second})
	if err != nil {
		return err
	}
	if _, err := c.Get(ctx, key, client.Read{}); !client.IsNotFound(err) {
		return errors.Join(errors.New("the lock was not released"), err)
	}
	log.Println("the second holder waited for the first to expire, renewed the lock and released it")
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
