// Command load sends -n requests to the HTTP API of a cluster and exits. The requests are PUTs and GETs of
// random keys, one at a time on each connection.
package main

import (
	"bufio"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/kv"
)

// load is the state that all connections share.
type load struct {
	requests, keys int64
	conns          int64
	reads          int
	fill           bool
	size           int
	values         []byte   // random bytes from which values are sliced
	contexts       []string // causal context token from each key's last response; nil if writes overwrite without a token
	next, failed   atomic.Int64
}

func main() {
	log.SetFlags(0)
	l := &load{}
	nodes := flag.String("nodes", "", "comma-separated node addresses; connections are assigned round-robin")
	contexts := flag.String("contexts", "", "send write IDs and context tokens like the Go client, and keep the tokens in this file")
	flag.Int64Var(&l.requests, "n", 10000, "requests")
	flag.Int64Var(&l.conns, "conns", 64, "connections")
	flag.Int64Var(&l.keys, "keys", 100000, "number of keys")
	flag.IntVar(&l.size, "size", 100, "value size in bytes")
	flag.IntVar(&l.reads, "reads", 50, "percent of the requests that read")
	flag.BoolVar(&l.fill, "fill", false, "write every key once, in order; -n and -reads are ignored")
	flag.Parse()
	if l.fill {
		l.requests, l.reads = l.keys, 0
	}
	l.values = make([]byte, 4096+l.size)
	for i := range l.values {
		l.values[i] = byte(rand.Uint32())
	}
	if *contexts != "" {
		l.contexts = readContexts(*contexts, l.keys)
	}
	l.run(strings.Split(*nodes, ","))
	if *contexts != "" {
		if err := os.WriteFile(*contexts, []byte(strings.Join(l.contexts, "\n")), 0o600); err != nil {
			log.Fatal(err)
		}
	}
	if f := l.failed.Load(); f > 0 {
		log.Fatalf("%d of %d requests failed", f, l.requests)
	}
}

// readContexts returns the saved context token of each key. The tokens are empty if the file does not exist
// yet.
func readContexts(file string, keys int64) []string {
	text, err := os.ReadFile(file)
	if err != nil && !os.IsNotExist(err) {
		log.Fatal(err)
	}
	contexts := make([]string, keys)
	copy(contexts, strings.Split(string(text), "\n"))
	return contexts
}

func (l *load) run(nodes []string) {
	var workers sync.WaitGroup
	for w := range l.conns {
		workers.Go(func() {
			if err := l.runConnection(nodes[w%int64(len(nodes))], w); err != nil {
				log.Fatal(err)
			}
		})
	}
	workers.Wait()
}

// runConnection sends requests over the connection with index w, until all connections together have sent the
// requested number.
func (l *load) runConnection(address string, w int64) error {
	c, err := net.Dial("tcp", address) //nolint:noctx // the load ends with its process
	if err != nil {
		return err
	}
	defer c.Close() //nolint:errcheck // the process is about to exit
	in, out := bufio.NewReader(c), bufio.NewWriter(c)
	for i := l.next.Add(1) - 1; i < l.requests; i = l.next.Add(1) - 1 {
		key := i
		if !l.fill {
			key = l.chooseKey(w)
		}
		l.writeRequest(out, key)
		if err := out.Flush(); err != nil {
			return err
		}
		if err := l.readResponse(in, key); err != nil {
			return err
		}
	}
	return nil
}

// chooseKey picks a random key for the connection with index w. If writes carry context tokens, each key is
// used by only one connection, because concurrent writes would create siblings.
func (l *load) chooseKey(w int64) int64 {
	key := rand.Int64N(l.keys)
	if l.contexts == nil {
		return key
	}
	key += w - key%l.conns
	if key >= l.keys {
		key -= l.conns
	}
	return max(key, 0)
}

func (l *load) writeRequest(out *bufio.Writer, key int64) {
	if rand.IntN(100) < l.reads {
		_, _ = fmt.Fprintf(out, "GET /kv/guard/k%015d HTTP/1.1\r\nHost: guard\r\n\r\n", key)
		return
	}
	if l.contexts == nil {
		_, _ = fmt.Fprintf(out, "PUT /kv/guard/k%015d?overwrite=true HTTP/1.1\r\nHost: guard\r\n", key)
	} else {
		_, _ = fmt.Fprintf(out, "PUT /kv/guard-client/k%015d HTTP/1.1\r\nHost: guard\r\nUser-Agent: Go-http-client/1.1\r\n"+
			"Accept-Encoding: gzip\r\nX-Starling-Write-Id: %s\r\n", key, kv.NewWriteID(time.Now(), rand.Uint64))
		if known := l.contexts[key]; known != "" {
			_, _ = fmt.Fprintf(out, "X-Starling-Context: %s\r\n", known)
		}
	}
	at := rand.IntN(len(l.values) - l.size)
	_, _ = fmt.Fprintf(out, "Content-Length: %d\r\n\r\n%s", l.size, l.values[at:at+l.size])
}

func (l *load) readResponse(in *bufio.Reader, key int64) error {
	resp, err := http.ReadResponse(in, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close() //nolint:errcheck // only read from
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode >= http.StatusBadRequest && l.failed.Add(1) == 1 {
		log.Printf("%s: %.200s", resp.Status, body)
	}
	if l.contexts != nil {
		l.contexts[key] = resp.Header.Get("X-Starling-Context")
	}
	return nil
}
