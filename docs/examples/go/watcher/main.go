// Watcher keeps a copy of some keys in a local file. It checks that, after a restart, the copy receives the
// changes that were made while the watcher was stopped.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
)

const bucket = "example-prices"

// A mirror is a copy of the watched keys. It is saved together with its cursor, so the two always match.
type mirror struct {
	Cursor string              `json:"cursor"`
	Values map[string][]string `json:"values"` // a key has several values if it has siblings
}

// apply updates the copy. An event holds the key's whole state, so applying it twice is harmless.
func (m *mirror) apply(event client.Event, prefix string) {
	name := strings.TrimPrefix(event.Key.Name, prefix)
	if event.Reset {
		clear(m.Values) // events for all existing keys follow
	}
	delete(m.Values, name)
	for _, sibling := range event.Siblings { // none if the key was deleted
		m.Values[name] = append(m.Values[name], string(sibling.Data))
	}
	m.Cursor = event.Cursor
}

// save replaces the file atomically, so that a crash of the program cannot leave half of it.
func (m *mirror) save(path string) error {
	if m.Cursor == "" {
		return nil // a watch that restarts without a cursor reports no earlier deletes, so it must start empty
	}
	data, err := json.Marshal(m)
	if err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", data, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// follow resumes from the file at path, and applies changes until the copy equals want. A real watcher would
// continue until ctx is done. Watch switches to another node if one fails.
func follow(ctx context.Context, c *client.Client, prefix, path string, want map[string][]string) error {
	m := mirror{Values: map[string][]string{}}
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &m)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for event, err := range c.Watch(ctx, bucket, client.Watch{Prefix: prefix, Cursor: m.Cursor}) {
		if err != nil {
			return fmt.Errorf("the copy is %v, want %v: %w", m.Values, want, err)
		}
		m.apply(event, prefix)
		if err := m.save(path); err != nil {
			return err
		}
		if maps.EqualFunc(m.Values, want, slices.Equal) {
			break
		}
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
	shop := rand.Text()
	prefix, path := shop+"/", filepath.Join(os.TempDir(), shop+".json")
	defer func() { _ = os.Remove(path) }()
	setPrice := func(item, price string) error {
		_, err := c.Put(ctx, client.Key{Bucket: bucket, Name: prefix + item}, client.Value{Data: []byte(price)}, client.Write{})
		return err
	}

	if err := errors.Join(setPrice("milk", "1"), setPrice("tea", "3")); err != nil {
		return err
	}
	if err := follow(ctx, c, prefix, path, map[string][]string{"milk": {"1"}, "tea": {"3"}}); err != nil {
		return err
	}
	// These changes happen while the watcher is stopped.
	_, err = c.Delete(ctx, client.Key{Bucket: bucket, Name: prefix + "tea"}, client.Write{})
	if err := errors.Join(err, setPrice("milk", "2"), setPrice("jam", "4")); err != nil {
		return err
	}
	if err := follow(ctx, c, prefix, path, map[string][]string{"milk": {"2"}, "jam": {"4"}}); err != nil {
		return err
	}
	log.Println("the watcher resumed, and received an update, a new key and a delete")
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
