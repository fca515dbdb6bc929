//go:build e2e

package compat

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// A pair is two concurrent requests for one key, with the steps before and after them.
type pair struct {
	name                   string
	setup, requests, reads []string
}

// A pairSuite is one way to run the pairs.
type pairSuite struct {
	bucket string // a key of pairBuckets
	nodes  int    // how many nodes receive the two requests
}

var pairBuckets = map[string]string{"siblings": `{"n": 3}`, "lww": `{"n": 3, "policy": "lww"}`, "home": `{"n": 3, "home": true}`}

var pairSuites = []pairSuite{{"siblings", 1}, {"siblings", 2}, {"lww", 1}, {"lww", 2}, {"home", 1}, {"home", 2}}

func (s pairSuite) String() string {
	if s.nodes == 1 {
		return s.bucket + "/one-node"
	}
	return s.bucket + "/two-nodes"
}

// isPairDifference reports whether an entry of differences.txt belongs to a [pairSuite].
func isPairDifference(entry string) bool {
	return slices.ContainsFunc(pairSuites, func(s pairSuite) bool { return strings.HasPrefix(entry, s.String()+":") })
}

// concurrentPairs is how many pairs are tested at a time. It keeps the CPUs busy while a pair waits for a timer or a disk.
const concurrentPairs = 4

func TestUpgradeKeepsConcurrentOutcomes(t *testing.T) {
	previous, allowed := loadBaseline(t)
	pairs := readPairs(t)
	clusters := [2][]*clustertest.Node{startCluster(t, previous, 3), startCluster(t, clustertest.Binary, 3)}
	for _, nodes := range clusters {
		createPairBuckets(t, nodes)
	}
	found := make([]string, len(pairs)*len(pairSuites))
	var running errgroup.Group
	running.SetLimit(concurrentPairs)
	for i := range found {
		p, s := pairs[i/len(pairSuites)], pairSuites[i%len(pairSuites)]
		running.Go(func() error {
			found[i] = comparePair(t, clusters, p, s)
			return nil
		})
	}
	_ = running.Wait() // the goroutines report their failures to t
	found = slices.DeleteFunc(found, func(d string) bool { return d == "" })
	unlisted, unused := matchDifferences(found, slices.DeleteFunc(allowed, func(d string) bool { return !isPairDifference(d) }))
	if len(unlisted) > 0 {
		t.Errorf("broken: undo these changes, or add them to testdata/differences.txt with a reason:\n%s", strings.Join(unlisted, "\n"))
	}
	if len(unused) > 0 {
		t.Logf("testdata/differences.txt lists changes that this run did not show:\n%s", strings.Join(unused, "\n"))
	}
}

func readPairs(t *testing.T) (pairs []*pair) {
	t.Helper()
	p := new(pair)
	for _, line := range readScript(t, "pairs.txt") {
		line = strings.ReplaceAll(line, "$client", "X-Starling-Write-Id: $newid | X-Starling-Attempt: 1")
		switch kind, rest, _ := strings.Cut(line, " "); kind {
		case "pair":
			p = &pair{name: rest}
			pairs = append(pairs, p)
		case "setup":
			p.setup = append(p.setup, rest)
		case "send":
			p.requests = append(p.requests, rest)
		case "read":
			p.reads = append(p.reads, rest)
		default:
			t.Fatalf("pairs.txt: the line %q must begin with pair, setup, send or read", line)
		}
	}
	for _, p := range pairs {
		if len(p.requests) == 0 || len(p.requests) > 2 || len(p.reads) == 0 {
			t.Fatalf("pairs.txt: the pair %q needs one or two send lines, and a read line", p.name)
		}
	}
	return pairs
}

// createPairBuckets creates the buckets, and waits until every node knows them.
func createPairBuckets(t *testing.T, nodes []*clustertest.Node) {
	t.Helper()
	for name, properties := range pairBuckets {
		r := runner{t: t, node: nodes[0], variables: map[string]string{}}
		r.requireSuccess("PUT /buckets/" + name + " | " + properties)
		want := r.runStep("GET /buckets/" + name)
		for _, r.node = range nodes {
			clustertest.Await(t, r.node.Name+" knows the bucket "+name, func() bool {
				got := r.runStep("GET /buckets/" + name)
				return got[resultField] == "200" && got["policy"] == want["policy"] && got["home"] == want["home"]
			})
		}
	}
}

// comparePair returns the entry for differences.txt if the outcomes of p have shifted between the two clusters, or else "".
func comparePair(t *testing.T, clusters [2][]*clustertest.Node, p *pair, s pairSuite) string {
	t.Helper()
	round := 0
	var counts [2]tally
	// The clusters take turns, so that a change in the machine's load affects both alike.
	runRounds := func(rounds int) {
		for end := round + rounds; round < end && !t.Failed(); round++ {
			for i := range clusters {
				i = (i + round/2) % 2
				counts[i][runPair(t, clusters[i], p, s, round)]++
			}
		}
	}
	counts = [2]tally{{}, {}}
	runRounds(screeningRounds)
	if *logsResults {
		t.Logf("%v: %s => previous %v, current %v", s, p.name, counts[0], counts[1])
	}
	if !isSuspicious(counts[0], counts[1]) {
		return ""
	}
	counts = [2]tally{{}, {}} // the rounds that raised the suspicion would bias the decision
	for range decidingRounds / screeningRounds {
		if runRounds(screeningRounds); !isSuspicious(counts[0], counts[1]) {
			return ""
		}
	}
	t.Logf("%v: %s => in %d more rounds, previous %v, current %v", s, p.name, decidingRounds, counts[0], counts[1])
	if shift, found := findShift(counts[0], counts[1]); found {
		return fmt.Sprintf("%v: %s => %s", s, p.name, shift)
	}
	return ""
}

// runPair runs p once with a new key, and returns the outcome. The rounds vary the nodes, and which request starts first.
func runPair(t *testing.T, nodes []*clustertest.Node, p *pair, s pairSuite, round int) (outcome string) {
	t.Helper()
	key := fmt.Sprintf("%s/%s-%d-%d", s.bucket, strings.ReplaceAll(p.name, " ", "-"), s.nodes, round)
	r := runner{t: t, node: nodes[round%len(nodes)], variables: map[string]string{"key": key}}
	for _, step := range p.setup {
		r.requireSuccess(step)
	}
	responses, sends := make([]string, 2), make([]func(), 2)
	for side := range responses {
		sender := runner{t: t, node: nodes[(round+side%s.nodes)%len(nodes)], variables: maps.Clone(r.variables)}
		sender.variables["side"] = strconv.Itoa(side + 1)
		sends[(side+round)%2] = func() {
			o := sender.runStep(p.requests[side%len(p.requests)])
			responses[side] = strings.TrimSpace(o[resultField] + " " + strings.Trim(o["code"], `"`))
		}
	}
	runConcurrently(sends)
	if len(p.requests) == 1 {
		slices.Sort(responses)
	}
	parts := append(make([]string, 0, 1+len(p.reads)), strings.Join(responses, " and "))
	for _, step := range p.reads {
		match := onlyPrefix.FindStringSubmatch(step)
		o := r.runStep(match[2])
		maps.DeleteFunc(o, func(_, value string) bool { return value == "<nil>" }) // a null expiry must not count as present
		o.normalizeFields(regexp.MustCompile(match[1]), hideWinner)
		parts = append(parts, describeRead(o))
	}
	return strings.Join(parts, ", then ")
}

var hideWinner = strings.NewReplacer("new1", "new", "new2", "new")

func describeRead(o observation) string {
	parts := []string{o[resultField]}
	for _, field := range slices.Sorted(maps.Keys(o)) {
		if field != resultField {
			parts = append(parts, field+"="+o[field])
		}
	}
	return strings.Join(parts, " ")
}
