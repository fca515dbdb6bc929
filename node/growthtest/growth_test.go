package growthtest

import (
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

var selected = flag.String("examples", "", "measure only the examples that match this regular expression, and log their counts")

const (
	// A small key fills a page of SCAN. A large one is well past the sizes at which the nodes change their method.
	small, large = 150, 3000
	// A scan passes a few old versions of a record before it seeks. So many updates are compared with few, and not with none.
	fewUpdates, manyUpdates = 25, 300

	// A count may be tolerance times what the complexity predicts from the baseline plus slack entries.
	tolerance, slack = 2, 20
	// After a restart, a new home first compares each key with a quorum. takeoverSlack allows for that, but not for a scan.
	takeoverSlack = large / 3
	// Each of two replicas may pass 128 expired items before it turns to the index.
	expirySlack = 2 * 128
	// maxRuns is how often an example may run. The first run may build an index, and any one may have to split a list's chunk.
	maxRuns = 3
)

var deployments = []deployment{
	{name: "standalone", nodes: 3, bucket: "db~one"},
	{name: "leaderless", nodes: 3, bucket: "db", leaderless: true},
	{name: "one node with hash tags", nodes: 1, bucket: "db~slot", onlyNewData: true},
}

// A state describes the size and the history of the data.
type state struct {
	name      string
	size      int // items in each collection
	expired   int // items that each collection had when its key expired, before it was filled again
	updates   int
	restarted bool
}

func (s state) hasHistory() bool { return s.expired > 0 || s.updates > 0 || s.restarted }

// comparisons lists the states whose counts are compared. The first of each list is the baseline for the others.
var comparisons = [][]state{
	{
		{name: "small", size: small},
		{name: "large", size: large},
		{name: "large after a restart", size: large, restarted: true},
	},
	{
		{name: "small after an expiry", size: small, expired: small},
		{name: "large after an expiry", size: large, expired: small},
		{name: "small after a large expiry", size: small, expired: large / 2},
	},
	{
		{name: "few updates", size: small, updates: fewUpdates},
		{name: "many updates", size: small, updates: manyUpdates},
	},
}

// TestGrowth checks that the work of each example grows no faster than its statement says.
func TestGrowth(t *testing.T) {
	trials.SkipUnlessSlow(t)
	if testing.Short() {
		t.Skip("filling the clusters is too slow for -short")
	}
	for _, d := range deployments {
		t.Run(d.name, func(t *testing.T) {
			for _, states := range comparisons {
				var baseline map[example]int
				for _, s := range states[1:] {
					if d.onlyNewData && s.hasHistory() {
						continue
					}
					t.Run(s.name, func(t *testing.T) {
						if baseline == nil {
							synctest.Test(t, func(t *testing.T) { baseline = newCluster(t, d).measureBaseline(states[0]) })
						}
						synctest.Test(t, func(t *testing.T) { newCluster(t, d).checkGrowth(s, states[0].name, baseline) })
					})
				}
			}
		})
	}
}

func (c *cluster) measureBaseline(s state) map[example]int {
	c.createState(s)
	counts := map[example]int{}
	c.forEachExample(s, func(st statement, e example) {
		counts[e] = c.measure(e, 1)
		if !st.has(bulk) {
			counts[e] = c.measure(e, 2)
		}
	})
	return counts
}

func (c *cluster) checkGrowth(s state, baselineName string, baseline map[example]int) {
	c.createState(s)
	c.forEachExample(s, func(st statement, e example) {
		limit := c.computeLimit(st, s, baseline[e])
		counts := []int{c.measure(e, 1)}
		for slices.Min(counts) > limit && len(counts) < maxRuns && !st.has(bulk) {
			counts = append(counts, c.measure(e, len(counts)+1))
		}
		report := fmt.Sprintf("%s: touches %v entries, against %d for %q; %s allows %d",
			e, counts, baseline[e], baselineName, st.cost.text, limit)
		switch {
		case slices.Min(counts) > limit:
			c.t.Error(report)
		case s.restarted && !st.has(indexed|watching) && counts[0] > limit+takeoverSlack:
			c.t.Errorf("%s, and %d more in the first run", report, takeoverSlack)
		case *selected != "":
			c.t.Log(report)
		}
	})
}

// computeLimit returns the highest count that a statement allows in a state.
func (d deployment) computeLimit(st statement, s state, baseline int) int {
	growth := st.cost.predict(float64(s.size)) / st.cost.predict(small)
	limit := int(tolerance * growth * float64(baseline+slack))
	if s.expired > 0 {
		limit += expirySlack
	}
	if removed := s.expired + s.updates; removed > 0 && d.leaderless && st.has(mergesRemoved) {
		limit += tolerance * d.nodes * (s.size + removed)
	}
	return limit
}

// forEachExample calls visit with the examples that apply to the cluster and the state.
func (c *cluster) forEachExample(s state, visit func(statement, example)) {
	pattern := regexp.MustCompile(*selected)
	statements := slices.Concat(httpStatements, redisStatements)
	// Watches and bulk changes come last, because they would change the counts of later examples.
	slices.SortStableFunc(statements, func(a, b statement) int { return int(a.traits&(watching|bulk)) - int(b.traits&(watching|bulk)) })
	for _, st := range statements {
		for _, e := range st.examples {
			_, request := e.splitSteps()
			spansGroups := !kv.IsOneGroup(c.bucket) && !isHTTP(request) && strings.Contains(request, "<~%")
			applies := !st.has(onlyLeaderless) && !spansGroups
			if c.leaderless {
				applies = isHTTP(request) && !st.has(onlyLinearizable)
			}
			if applies && ((!s.hasHistory() && (c.nodes == 1 || c.leaderless)) || !st.has(bulk)) && pattern.MatchString(string(e)) {
				visit(st, e)
			}
		}
	}
}

func (c *cluster) createState(s state) {
	if s.expired > 0 {
		c.fillAndExpire(s.expired)
	}
	c.fill(s.size)
	c.update(s.updates)
	if s.restarted {
		c.stop()
		c.start()
	}
}

// fill creates a key of each type with n items, and n plain keys.
func (c *cluster) fill(n int) {
	c.size = n
	c.fillCollections("m", n)
	if kv.IsOneGroup(c.bucket) {
		c.sendInParts("MSET", "~% v", n)
	} else {
		c.sendInParts("PING", "; SET ~% v", n)
	}
	c.send(fmt.Sprintf("SET @text %s ; SET @word v ; SET @number 1", strings.Repeat("x", 100*n)))
	if !c.leaderless {
		c.send("PFADD @hll a b")
	}
	c.send("SADD @three m00030 m00031 other ; ZADD @zthree 1 m00030 2 m00031 3 other")
	c.fillIndexedBucket(n)
}

func (c *cluster) fillIndexedBucket(n int) {
	c.send(`PUT /buckets/documents/indexes/n {"json":"/n"}`)
	for from := 0; from < n; from += small {
		puts := repeat(`{"put":"documents/%","value":"{\"n\":\"%\"}","overwrite":true},`, from, min(from+small, n))
		c.send(`POST /batch {"requests":[` + strings.TrimSuffix(puts, ",") + "]}")
	}
	c.pass(time.Second) // for the build
}

func (c *cluster) fillCollections(prefix string, n int) {
	c.sendInParts("SADD @set", prefix+"%", n)
	c.sendInParts("HSET @hash", prefix+"% 1", n)
	c.sendInParts("ZADD @zset", "% "+prefix+"%", n)
	c.sendInParts("ZADD @names", "0 "+prefix+"%", n)
	if c.leaderless {
		return
	}
	// A record holds up to 64 elements of a list or stream, so these must be longer to have many records.
	c.sendInParts("RPUSH @list", strings.Repeat(prefix+"% ", 8), n)
	for from := 0; from < n; from += small {
		c.send("MULTI" + repeat("; XADD @stream %-1 f v ; XADD @stream %-2 f v", from, min(from+small, n)) + " ; EXEC")
	}
	c.send("XGROUP CREATE @stream g 0 ; XREADGROUP GROUP g c STREAMS @stream >")
}

// sendInParts sends commands that together have n copies of the arguments.
func (c *cluster) sendInParts(command, arguments string, n int) {
	const part = 500
	for from := 0; from < n; from += part {
		c.send(command + repeat(arguments, from, min(from+part, n)))
	}
}

// fillAndExpire leaves n expired items in each collection. They sort before those of the examples.
func (c *cluster) fillAndExpire(n int) {
	c.fillCollections("a", n)
	c.send("SET @text v ; SET @word v ; SET @number 1 <; SET ~% v>")
	c.send("EXPIRE @set 1 ; EXPIRE @hash 1 ; EXPIRE @zset 1 ; EXPIRE @list 1 ; EXPIRE @stream 1 ; " +
		"EXPIRE @names 1 ; EXPIRE @text 1 ; EXPIRE @word 1 ; EXPIRE @number 1 <; EXPIRE ~% 1>")
	c.pass(5 * time.Second)
}

// update changes each key in the given number of commits. It overwrites the first and last items of some collections, and
// passes items through others as through a queue. No collection of items gets both, because many removals make reads use the in-memory
// index, which would hide what old versions cost a scan.
func (c *cluster) update(times int) {
	for i := range times {
		request := fmt.Sprintf("INCR @number ; SET @word v%[1]d ; SET ~00000 v%[1]d ; "+
			"HSET @hash m00000 %[1]d m00001 %[1]d m00002 %[1]d m00149 %[1]d ; "+
			"SADD @set a%[1]d ; SREM @set a%[2]d ; "+
			"ZADD @zset 0.%03[1]d m00000 %[3]d m00149 %[3]d m00148 ; ZADD @names 0 a%[1]d ; ZREM @names a%[2]d", i+1, i, 1000-i)
		if !c.leaderless {
			request = "MULTI ; " + request +
				" ; LPUSH @list <e% f% g% h%> ; LPOP @list 80 ; LSET @list 100 v# ; XCLAIM @stream g c 0 1-1 100-1 ; EXEC"
		}
		c.runs++
		c.send(request)
		c.pass(10 * time.Millisecond)
	}
}
