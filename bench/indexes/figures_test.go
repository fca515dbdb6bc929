//go:build linux

package indexes

import (
	"cmp"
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
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var (
	documents = flag.Int("indexes.documents", 0, "how many documents of 1 KB to load; TestFigures is skipped without it")
	requests  = flag.Int("indexes.requests", 20_000, "how many single-key requests to measure for each figure")
	hasHomes  = flag.Bool("indexes.home", false, "use a linearizable bucket")
	onlyPuts  = flag.Bool("indexes.only-puts", false, "measure only PUTs without an index, to compare with the build in CHAOS_BINARY")
)

const (
	bucket     = "users~tag"
	groupSize  = 100
	callers    = 16
	pageRows   = 50
	churnCount = 100 // the changes of each document in the first group
)

func TestMain(m *testing.M) {
	if flag.Parse(); *documents == 0 {
		os.Exit(m.Run())
	}
	clustertest.Timeout = time.Hour
	os.Exit(clustertest.Main(m, "../.."))
}

// TestFigures prints the CPU time that all nodes together spend on each kind of request.
func TestFigures(t *testing.T) {
	if *documents < groupSize {
		t.Skip("run make bench-indexes")
	}
	c := &cluster{Cluster: clustertest.New(t, 5, 5)}
	c.nodes = c.StartFounders("--timeout=1m")
	c.MustCLI(c.Endpoints()[0], "bucket", "set", bucket, "--policy=lww", fmt.Sprintf("--home=%t", *hasHomes))
	c.measure(*documents/groupSize, c.loadGroup)
	putAny := func(int) error { return c.putDocument(rand.IntN(*documents)) }
	c.measure(*requests/4, putAny)
	plainPut := c.measure(*requests, putAny)
	if t.Logf("figure: PUT without an index: %v", plainPut); *onlyPuts {
		return
	}
	exportCPU, exportTime := c.measureCommand("export", bucket)
	buildCPU, buildTime := c.measureCommand("index", "create", bucket, "seen", "--json=/seen", "--type=number", "--per-group")
	c.compare("build over export, CPU time", buildCPU, exportCPU)
	c.compare("build over export, elapsed time", buildTime, exportTime)
	c.compare("PUT that changes an indexed value, over one without an index", c.measure(*requests, putAny), plainPut)

	c.measureCommand("index", "create", bucket, "email", "--json=/email", "--per-group")
	c.measureCommand("index", "create", bucket, "everyone", "--json=/email")
	c.compareReads("one row by a per-group index, over a GET", *requests, *documents, 1,
		func(i int) string {
			return fmt.Sprintf("?index=email&group=%d&equals=%s&include=values", i/groupSize, formatEmail(i))
		},
		func(i int) string { return "/" + formatKey(i) })
	page := fmt.Sprintf("?include=values&limit=%d&", pageRows)
	queryGroup := func(group int) string { return fmt.Sprintf("%sindex=seen&group=%d", page, group) }
	listGroup := func(group int) string { return fmt.Sprintf("%sprefix=%%7B%d%%7D", page, group) }
	c.compareReads("a page of a group, over a listing", *requests/10, *documents/groupSize, pageRows, queryGroup, listGroup)
	c.compareReads("a page of the whole bucket, over a listing", *requests/10, *documents/2, pageRows,
		func(i int) string { return page + "index=everyone&start=" + formatEmail(i) },
		func(i int) string { return page + "start=" + formatKey(i%groupSize) })
	c.measure(churnCount*groupSize, func(i int) error { return c.putDocument(i % groupSize) })
	c.compareReads("a page of a group after 100 changes of each value, over a listing", *requests/10, 1, pageRows, queryGroup, listGroup)
}

type cluster struct {
	*clustertest.Cluster

	nodes []*clustertest.Node
}

func formatKey(i int) string { return fmt.Sprintf("%%7B%d%%7D/%d", i/groupSize, i) }

func formatEmail(i int) string { return fmt.Sprintf("user%08d@example.com", i) }

// formatDocument returns about 1 KB of JSON, in which "seen" is random.
func formatDocument(i int) string {
	var b strings.Builder
	fmt.Fprintf(&b, `{"email":%q,"seen":%d`, formatEmail(i), rand.Uint32())
	for field := 0; b.Len() < 980; field++ {
		fmt.Fprintf(&b, `,"field%d":"%016x and some text"`, field, rand.Uint64())
	}
	return b.String() + "}"
}

func (c *cluster) send(method, target, body string) (string, error) {
	status, text := clustertest.Send(method, c.nodes[rand.IntN(len(c.nodes))].Listen, "/v1"+target, body)
	if status/100 != 2 || strings.Contains(text, `"error"`) {
		return "", fmt.Errorf("%s %s: %d %.500s", method, target, status, text)
	}
	return text, nil
}

func (c *cluster) putDocument(i int) error {
	_, err := c.send(http.MethodPut, "/kv/"+bucket+"/"+formatKey(i), formatDocument(i))
	return err
}

func (c *cluster) loadGroup(group int) error {
	puts := make([]map[string]string, groupSize)
	for j := range puts {
		puts[j] = map[string]string{"put": bucket + "/" + formatKey(group*groupSize+j), "value": formatDocument(group*groupSize + j)}
	}
	body, err := json.Marshal(map[string]any{"requests": puts})
	for range 10 { // a node that compacts may be overloaded
		if _, err = c.send(http.MethodPost, "/batch", string(body)); err == nil {
			break
		}
	}
	return err
}

// measure calls do for the numbers below count, concurrently. It returns the nodes' CPU time for each call.
func (c *cluster) measure(count int, do func(i int) error) time.Duration {
	pids := make([]int, len(c.nodes))
	for i, n := range c.nodes {
		pids[i] = n.PID()
	}
	before, beforeErr := bench.CPUOf(pids)
	var calls errgroup.Group
	var next atomic.Int64
	for range callers {
		calls.Go(func() (err error) {
			for i := int(next.Add(1)) - 1; i < count && err == nil; i = int(next.Add(1)) - 1 {
				err = do(i)
			}
			return err
		})
	}
	err := calls.Wait()
	after, afterErr := bench.CPUOf(pids)
	if err := cmp.Or(err, beforeErr, afterErr); err != nil {
		c.T.Fatal(err)
	}
	return (after - before) / time.Duration(count)
}

func (c *cluster) measureCommand(args ...string) (cpu, elapsed time.Duration) {
	began := time.Now()
	cpu = c.measure(1, func(int) error {
		command := exec.CommandContext(c.T.Context(), clustertest.Binary, append(args, "--endpoint="+c.Endpoints()[0])...)
		command.Stderr = c.T.Output()
		return command.Run()
	})
	return cpu, time.Since(began).Round(time.Millisecond)
}

// compareReads alternates between two kinds of read, whose targets are functions of a random number below limit.
func (c *cluster) compareReads(what string, count, limit, rows int, query, baseline func(int) string) {
	const rounds = 2
	var sums [2]time.Duration
	for range rounds {
		for kind, target := range []func(int) string{query, baseline} {
			sums[kind] += c.measure(count/rounds, func(int) error {
				text, err := c.send(http.MethodGet, "/kv/"+bucket+target(rand.IntN(limit)), "")
				if got := strings.Count(text, "@example.com"); err == nil && got != rows {
					return fmt.Errorf("%s: got %d rows, want %d", what, got, rows)
				}
				return err
			})
		}
	}
	c.compare(what, sums[0]/rounds, sums[1]/rounds)
}

func (c *cluster) compare(what string, measured, baseline time.Duration) {
	c.T.Logf("figure: %s: %.2f (%v and %v)", what, float64(measured)/float64(baseline), measured, baseline)
}
