//go:build linux

package indexes

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var (
	documents   = flag.Int("indexes.documents", 0, "how many documents of 1 KB to load; TestFigures is skipped without it")
	requests    = flag.Int("indexes.requests", 20_000, "how many single-key requests to measure for each figure")
	hasHomes    = flag.Bool("indexes.home", false, "use a linearizable bucket, and also measure a unique index")
	memoryLimit = flag.String("indexes.memory", "1GiB", "the memory limit of each node; five default limits would exceed the machine's memory")
	onlyPuts    = flag.Bool("indexes.only-puts", false, "measure only PUTs without an index, to compare with the build in CHAOS_BINARY")
)

const (
	bucket     = "users~tag"
	groupSize  = 100
	callers    = 16
	pageRows   = 50
	churnCount = 100 // the changes of each document in the first group

	maxAttempts  = 600 // a node that compacts may be overloaded
	retryPause   = 200 * time.Millisecond
	progressStep = 250_000
)

func TestMain(m *testing.M) {
	if flag.Parse(); *documents == 0 {
		os.Exit(m.Run())
	}
	clustertest.Timeout = time.Hour
	os.Exit(clustertest.Main(m, "../.."))
}

// TestFigures prints the CPU time that all nodes together spend on each kind of request, and the elapsed time.
func TestFigures(t *testing.T) {
	if *documents < groupSize {
		t.Skip("run make bench-indexes")
	}
	*documents -= *documents % groupSize
	c := &cluster{Cluster: clustertest.New(t, 5, 5), began: time.Now()}
	c.nodes = c.StartFounders("--timeout=1m", "--memory-limit="+*memoryLimit)
	c.MustCLI(c.Endpoints()[0], "bucket", "set", bucket, "--policy=lww", fmt.Sprintf("--home=%t", *hasHomes))
	c.printf("loading %d documents: %v for each %d", *documents, c.measure(*documents/groupSize, c.loadGroup), groupSize)
	plainPut := c.measurePuts()
	if c.printf("PUT without an index: %v", plainPut); *onlyPuts {
		return
	}
	export := c.measureCommand("export", bucket)
	if *hasHomes {
		c.compare("build of a unique index, over an export", c.createIndex("unique", "--json=/seen", "--type=number", "--unique"), export)
		c.compare("PUT that changes a unique value, over one without an index", c.measurePuts(), plainPut)
		c.MustCLI(c.Endpoints()[0], "index", "drop", bucket, "unique")
	}
	c.compare("build, over an export", c.createIndex("seen", "--json=/seen", "--type=number", "--per-group"), export)
	c.compare("PUT that changes an indexed value, over one without an index", c.measurePuts(), plainPut)

	c.createIndex("email", "--json=/email", "--per-group")
	c.compareReads("one row by a per-group index, over a GET", *requests, *documents, 1,
		func(i int) string {
			return fmt.Sprintf("?index=email&group=%d&equals=%s&include=values", i/groupSize, formatEmail(i))
		},
		func(i int) string { return "/" + formatKey(i) })
	page, pages, groups := fmt.Sprintf("?include=values&limit=%d&", pageRows), *requests/10, *documents/groupSize
	queryGroup := func(group int) string { return fmt.Sprintf("%sindex=seen&group=%d", page, group) }
	listGroup := func(group int) string { return fmt.Sprintf("%sprefix=%%7B%d%%7D", page, group) }
	c.compareReads("a page of a group, over a listing", pages, groups, pageRows, queryGroup, listGroup)
	c.measure(churnCount*groupSize, func(i int) error { return c.putDocument(i % groupSize) })
	c.compareReads("a page of a group after 100 changes of each value, over a listing", pages, 1, pageRows, queryGroup, listGroup)

	c.createIndex("everyone", "--json=/email")
	c.compareReads("a page of the whole bucket, over a listing", pages, groups, pageRows,
		func(group int) string { return page + "index=everyone&start=" + formatEmail(group*groupSize) },
		func(group int) string { return fmt.Sprintf("%sstart=%%7B%d%%7D", page, group) })
}

type cluster struct {
	*clustertest.Cluster

	nodes    []*clustertest.Node
	began    time.Time
	loaded   atomic.Int64 // the number of documents
	repeated atomic.Int64 // the requests that the current measurement has sent again
}

func formatKey(i int) string { return fmt.Sprintf("%%7B%d%%7D/%d", i/groupSize, i) }

func formatEmail(i int) string { return fmt.Sprintf("user%08d@example.com", i) }

// formatDocument returns about 1 KB of JSON, in which "seen" is random, and has too many bits to repeat.
func formatDocument(i int) string {
	var b strings.Builder
	fmt.Fprintf(&b, `{"email":%q,"seen":%d`, formatEmail(i), rand.Int64())
	for field := 0; b.Len() < 980; field++ {
		fmt.Fprintf(&b, `,"field%d":"%016x and some text"`, field, rand.Uint64())
	}
	return b.String() + "}"
}

func (c *cluster) pickAddress() string { return c.nodes[rand.IntN(len(c.nodes))].Listen }

// awaitRetry counts a failed request, and pauses before the next attempt. It returns false if there should be none.
func (c *cluster) awaitRetry(attempt int) bool {
	c.repeated.Add(1)
	return attempt < maxAttempts && deadline.Sleep(c.T.Context(), retryPause) == nil
}

func (c *cluster) send(method, target, body string) (string, error) {
	status, text := clustertest.Send(method, c.pickAddress(), "/v1"+target, body)
	for attempt := 1; status == http.StatusServiceUnavailable && c.awaitRetry(attempt); attempt++ {
		status, text = clustertest.Send(method, c.pickAddress(), "/v1"+target, body)
	}
	if status/100 != 2 || strings.Contains(text, `"error"`) {
		return "", fmt.Errorf("%s %s: %d %.500s", method, target, status, text)
	}
	return text, nil
}

func (c *cluster) putDocument(i int) error {
	_, err := c.send(http.MethodPut, "/kv/"+bucket+"/"+formatKey(i), formatDocument(i))
	return err
}

// loadGroup writes the documents of a group in one batch, and repeats the puts that fail.
func (c *cluster) loadGroup(group int) (err error) {
	puts := make([]batchPut, groupSize)
	for j := range puts {
		puts[j] = batchPut{Put: bucket + "/" + formatKey(group*groupSize+j), Value: formatDocument(group*groupSize + j)}
	}
	for attempt := 1; ; attempt++ {
		if puts, err = c.sendBatch(puts); err == nil || !c.awaitRetry(attempt) {
			break
		}
	}
	if loaded := c.loaded.Add(groupSize); loaded%progressStep == 0 {
		c.T.Logf("%v: loaded %d documents", time.Since(c.began).Round(time.Second), loaded)
	}
	return err
}

type batchPut struct {
	Put   string `json:"put"`
	Value string `json:"value"`
}

// sendBatch returns the puts that have failed, and an error if there are any. In a linearizable bucket the batch is atomic, and so
// takes a single step. Otherwise it waits for all replicas, so that none falls behind and needs repairs.
func (c *cluster) sendBatch(puts []batchPut) (failed []batchPut, err error) {
	target := "/v1/batch?w=all&sync=false"
	if *hasHomes {
		target = "/v1/batch"
	}
	body, err := json.Marshal(map[string]any{"requests": puts, "atomic": *hasHomes})
	if err != nil {
		return puts, err
	}
	status, text := clustertest.Send(http.MethodPost, c.pickAddress(), target, string(body))
	var reply struct {
		Answers []struct {
			Error json.RawMessage `json:"error"`
		} `json:"answers"`
	}
	if status != http.StatusOK || json.Unmarshal([]byte(text), &reply) != nil || len(reply.Answers) != len(puts) {
		return puts, fmt.Errorf("a batch has failed: %d %.500s", status, text)
	}
	for i, answer := range reply.Answers {
		if answer.Error != nil {
			failed, err = append(failed, puts[i]), fmt.Errorf("put %s: %s", puts[i].Put, answer.Error)
		}
	}
	return failed, err
}

// cost is the CPU time of all nodes, and the elapsed time, divided by the number of operations.
type cost struct{ cpu, elapsed time.Duration }

func (c cost) String() string {
	return fmt.Sprintf("%v of CPU time in %v", c.cpu.Round(time.Microsecond), c.elapsed.Round(time.Microsecond))
}

func (c *cluster) readCPU() time.Duration {
	pids := make([]int, len(c.nodes))
	for i, n := range c.nodes {
		pids[i] = n.PID()
	}
	cpu, err := bench.CPUOf(pids)
	if err != nil {
		c.T.Fatal(err)
	}
	return cpu
}

// awaitIdle waits until compactions and other background work have ended, because they would count toward the next figure.
func (c *cluster) awaitIdle() {
	const interval, idleCPU, maxWait = time.Second, 150 * time.Millisecond, time.Minute
	for range maxWait / interval {
		if before := c.readCPU(); deadline.Sleep(c.T.Context(), interval) != nil || c.readCPU()-before < idleCPU {
			return
		}
	}
	c.T.Logf("the nodes are still busy after %v, which distorts the next figure", maxWait)
}

// measure calls do for the numbers below count, concurrently.
func (c *cluster) measure(count int, do func(i int) error) cost {
	before, began := c.readCPU(), time.Now()
	var calls errgroup.Group
	var next atomic.Int64
	for range callers {
		calls.Go(func() error {
			for i := int(next.Add(1)) - 1; i < count; i = int(next.Add(1)) - 1 {
				if err := do(i); err != nil {
					next.Store(int64(count)) // stops the other callers
					return err
				}
			}
			return nil
		})
	}
	if err := calls.Wait(); err != nil {
		c.T.Fatal(err)
	}
	elapsed := time.Since(began)
	if repeated := c.repeated.Swap(0); repeated > 0 {
		c.T.Logf("%d repeated requests, beside %d first attempts, count toward the next figure", repeated, count)
	}
	return cost{(c.readCPU() - before) / time.Duration(count), elapsed / time.Duration(count)}
}

// measurePuts replaces random documents, after a warm-up.
func (c *cluster) measurePuts() cost {
	putAny := func(int) error { return c.putDocument(rand.IntN(*documents)) }
	c.awaitIdle()
	c.measure(*requests/4, putAny)
	return c.measure(*requests, putAny)
}

// measureCommand runs a command, and discards its output.
func (c *cluster) measureCommand(args ...string) cost {
	c.awaitIdle()
	return c.measure(1, func(int) error {
		command := exec.CommandContext(c.T.Context(), clustertest.Binary, append(args, "--endpoint="+c.Endpoints()[0])...)
		command.Stderr = c.T.Output()
		return command.Run()
	})
}

func (c *cluster) createIndex(args ...string) cost {
	return c.measureCommand(append([]string{"index", "create", bucket}, args...)...)
}

// compareReads alternates between two kinds of read, whose targets are functions of a random number below limit.
func (c *cluster) compareReads(what string, count, limit, rows int, query, baseline func(int) string) {
	const rounds = 2
	var means [2]cost
	c.awaitIdle()
	for range rounds {
		for kind, target := range []func(int) string{query, baseline} {
			round := c.measure(count/rounds, func(int) error {
				text, err := c.send(http.MethodGet, "/kv/"+bucket+target(rand.IntN(limit)), "")
				if got := strings.Count(text, "@example.com"); err == nil && got != rows {
					return fmt.Errorf("%s: got %d rows, want %d", what, got, rows)
				}
				return err
			})
			means[kind].cpu += round.cpu / rounds
			means[kind].elapsed += round.elapsed / rounds
		}
	}
	c.compare(what, means[0], means[1])
}

func (c *cluster) compare(what string, measured, baseline cost) {
	c.printf("%s: CPU time %.2f, elapsed time %.2f (%v, and %v)",
		what, float64(measured.cpu)/float64(baseline.cpu), float64(measured.elapsed)/float64(baseline.elapsed), measured, baseline)
}

func (c *cluster) printf(format string, args ...any) {
	c.T.Helper()
	c.T.Logf("%v: figure: %s", time.Since(c.began).Round(time.Second), fmt.Sprintf(format, args...))
}
