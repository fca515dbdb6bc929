//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// recordedReleases maps releases to the commits in the names of their archives, which [recordRelease] wrote. A test in
// package badgerengine checks the records in these archives individually.
var recordedReleases = map[string]string{"0.4": "40677aa", "0.5": "b9f13c7", "0.6": "20171f0", "0.7": "c5788b8", "0.8": "5fe3a97"}

// unpackRelease returns a cluster that is not running yet, and whose directory holds the archive of the given commit.
func unpackRelease(t *testing.T, commit string, nodes int, files ...string) *clustertest.Cluster {
	t.Helper()
	s := clustertest.New(t, nodes, nodes)
	s.Redis = true
	archive := "../node/storage/badgerengine/testdata/release-" + commit + ".tar.gz"
	mustRun(s, append([]string{"tar", "-xzf", archive, "-C", s.Dir}, files...)...)
	return s
}

// listRecordedBuckets returns the buckets whose exports the unpacked archive holds.
func listRecordedBuckets(s *clustertest.Cluster) (buckets []string) {
	s.T.Helper()
	files, err := os.ReadDir(filepath.Join(s.Dir, exportDir))
	if err != nil {
		s.T.Fatal(err)
	}
	for _, f := range files {
		buckets = append(buckets, strings.TrimSuffix(f.Name(), ".jsonl"))
	}
	return buckets
}

func mustRun(s *clustertest.Cluster, command ...string) {
	s.T.Helper()
	if out, err := s.Run(command...); err != nil {
		s.T.Fatalf("%v: %v: %s", command, err, out)
	}
}

// TestServesDataOfReleases starts nodes on the data directories of earlier releases, restores their backups, restore points
// and DUMP payloads, and imports their exports. Clients must be able to read every kind of data, and to continue writing to it.
func TestServesDataOfReleases(t *testing.T) {
	if *recordTo != "" {
		recordRelease(t, *recordTo)
		return
	}
	t.Parallel()
	t.Run("0.3/directory", func(t *testing.T) {
		s := unpackRelease(t, "3ea77b2", 1)
		checkSampleData(t, s.StartFounders("--dir="+s.DataDir("data"), longTimeout)[0], "redis-0~tag")
	})
	for release, commit := range recordedReleases {
		isBefore06 := release == "0.4" || release == "0.5"
		t.Run(release+"/directories", func(t *testing.T) {
			s := unpackRelease(t, commit, founders)
			node := resumeRecordedCluster(s)
			checkRecordedData(s, node)
			if checkRecordedExpiries(t, release, node); isBefore06 {
				return
			}
			site := &standbySite{Cluster: s, nodes: []*clustertest.Node{node}}
			site.expectOutput("token list", "checkout")
			site.expectOutput("bucket show -o json "+ordersBucket, `"quota":`)
			site.expectOutput("link status", "west")
			site.expectOutput("get "+linkedBucket+"/ann", "milk")
		})
		t.Run(release+"/backup", func(t *testing.T) {
			s := unpackRelease(t, commit, 1, backupDir, exportDir)
			node := s.StartFounders(longTimeout, "--partitions=16")[0]
			mustRun(s, clustertest.Binary, "backup", "verify", filepath.Join(s.Dir, backupDir))
			s.MustCLI(node.URL, "backup", "restore", filepath.Join(s.Dir, backupDir))
			checkRecordedData(s, node)
			checkRecordedExpiries(t, release, node)
		})
		t.Run(release+"/export", func(t *testing.T) {
			s := unpackRelease(t, commit, 1, exportDir)
			node := s.StartFounders(longTimeout, "--partitions=16")[0]
			for _, bucket := range listRecordedBuckets(s) {
				s.MustCLI(node.URL, "import", exportPath(s, bucket), "--non-atomic")
			}
			checkRecordedData(s, node)
		})
		if !isBefore06 {
			t.Run(release+"/points", func(t *testing.T) { checkRecordedPoints(unpackRelease(t, commit, 1, pointsDir, exportDir)) })
			t.Run(release+"/dumps", func(t *testing.T) { checkRecordedDumps(unpackRelease(t, commit, 1, backupDir, dumpDir)) })
		}
	}
}

// checkRecordedPoints restores the last restore point. Only the segments hold the sample data, because the backup precedes it.
func checkRecordedPoints(s *clustertest.Cluster) {
	site, repository := &standbySite{Cluster: s, nodes: s.StartFounders(longTimeout, "--partitions=16")}, s.DataDir(pointsDir)
	if !hasOutdatedValue(s) {
		s.T.Fatal("the follower's latest backup does not precede the sample data: record the archive again")
	}
	mustRun(s, clustertest.Binary, "backup", "verify", repository)
	site.runCommand("backup restore " + repository)
	checkRecordedData(s, site.nodes[0])
}

// hasOutdatedValue reports whether the follower's latest backup has a value that [writeSampleData] deletes.
func hasOutdatedValue(s *clustertest.Cluster) bool {
	manifests, _ := filepath.Glob(filepath.Join(s.DataDir(pointsDir), "backups", "*_*"))
	if len(manifests) == 0 {
		return false
	}
	id, _, _ := strings.Cut(filepath.Base(manifests[len(manifests)-1]), "_")
	out, err := s.Run(clustertest.Binary, "backup", "get", s.DataDir(pointsDir), "plain/deleted", "--at="+id)
	return err == nil && strings.Contains(out, "outdated")
}

// checkRecordedDumps deletes keys of the sample data, and creates them again from their DUMP payloads.
func checkRecordedDumps(s *clustertest.Cluster) {
	t, node := s.T, s.StartFounders(longTimeout, "--partitions=16")[0]
	s.MustCLI(node.URL, "backup", "restore", s.DataDir(backupDir))
	r := dialRedis(t, node.Redis, queueDB)
	for _, key := range dumpedKeys {
		payload, err := os.ReadFile(filepath.Join(s.Dir, dumpDir, key))
		if err != nil {
			t.Fatal(err)
		}
		requireReply(t, r, 1, "DEL", key)
		requireReply(t, r, "OK", "RESTORE", key, 0, payload)
	}
	requireReply(t, r, 3, "PFCOUNT", "visitors")
	checkSampleData(t, node, taggedBucket)
}

var replayedHints = regexp.MustCompile(`(?m)^starling_hints_replayed_total [1-9]`)

// resumeRecordedCluster starts the nodes of an archive, and checks that they complete the work that [interruptCluster]
// left behind. It returns the node that had crashed.
func resumeRecordedCluster(s *clustertest.Cluster) *clustertest.Node {
	t := s.T
	t.Helper()
	home, follower, absent := s.NewNode(0, longTimeout), s.NewNode(1, longTimeout), s.NewNode(2, longTimeout)
	// Without its home, the second field exists only as a pending write on the follower.
	clustertest.StartAll(follower, absent)
	key, r := findKey(follower, pendingBucket, "hash", home.Name), dialRedis(t, absent.Redis, pendingDB)
	clustertest.Await(t, "two nodes form a quorum", func() bool { return r.HLen(t.Context(), key).Err() == nil })
	requireReply(t, r, "[a 1 b 2]", "HGETALL", key)

	clustertest.StartAll(home)
	clustertest.Await(t, "the follower delivers its hints", func() bool {
		_, metrics := clustertest.Send(http.MethodGet, follower.Admin, "/metrics", "")
		return replayedHints.MatchString(metrics)
	})
	awaitStable([]*clustertest.Node{home, follower, absent})
	for _, key := range []string{"hinted", findKey(absent, "missed", "sloppy", absent.Name)} {
		clustertest.Await(t, absent.Name+" stores the key "+key, func() bool {
			return len(describeCopy(absent, "missed", key).Siblings) == 1
		})
	}
	return home
}

// checkRecordedData checks that a node serves the sample data, and exports it exactly as the recorded release did.
func checkRecordedData(s *clustertest.Cluster, node *clustertest.Node) {
	s.T.Helper()
	for _, bucket := range listRecordedBuckets(s) {
		recorded, err := os.ReadFile(exportPath(s, bucket))
		if err != nil {
			s.T.Fatal(err)
		}
		got, want := strings.Split(string(exportBucket(node, bucket)), "\n"), strings.Split(string(recorded), "\n")
		for i := range min(len(got), len(want)) { // only the last line is empty, so a different length shows too
			if got[i] != want[i] {
				s.T.Errorf("line %d of the export of %s is\n%.400s\nwant\n%.400s", i+1, bucket, got[i], want[i])
				break
			}
		}
	}
	checkSampleData(s.T, node, taggedBucket)
}

// checkRecordedExpiries reads the sets of [writeExpiries] and [writeWithoutMajority], which archives have since release 0.8. In that
// release, a value's TTL applies to the whole key. Expired sets must stay empty even after a write, and the others must still expire.
func checkRecordedExpiries(t *testing.T, release string, node *clustertest.Node) {
	t.Helper()
	if slices.Contains([]string{"0.4", "0.5", "0.6", "0.7"}, release) {
		return
	}
	web := rawClient{t: t, nodes: []string{node.URL}, http: clustertest.HTTPClient}
	expect := func(path, want string) {
		t.Helper()
		if r := web.send(t.Context(), node.URL, http.MethodGet, path, "", ""); !r.ok() || !strings.Contains(string(r.body), want) {
			t.Errorf("GET %s: %d %s, want %s", path, r.status, r.body, want)
		}
	}
	for _, key := range []string{"renewed", "beside-value", "beside-deleted-value"} {
		expect("/set/plain/"+key, `[]`)
		web.mustSend(http.MethodPut, "/kv/plain/"+key+"?overwrite=true", "later")
		web.mustSend(http.MethodPost, "/set/plain/"+key, `{"add": ["rice"]}`)
		expect("/set/plain/"+key, `["rice"]`)
	}
	if time.Now().Year() >= 2037 { // longestTTL passes
		return
	}
	for _, key := range []string{
		"expiring/renewed", "expiring/renewed-alone", "expiring/beside-value", "expiring/beside-deleted-value",
		"sessions/default", "sessions/default-alone",
	} {
		expect("/set/"+key, `["milk","tea"]`)
		expect("/expire/"+key, `"expires":"2037-`)
	}
}

// checkSampleData reads and changes the data of [writeSampleData]. firstBucket is the bucket of Redis database 0.
func checkSampleData(t *testing.T, node *clustertest.Node, firstBucket string) {
	t.Helper()
	large := largeSample()
	web := rawClient{t: t, http: http.DefaultClient}
	for _, c := range []struct {
		path   string
		status int
		parts  []string // substrings that the body must contain
	}{
		{"/kv/plain/value", http.StatusOK, []string{"milk"}},
		{"/kv/plain/siblings", http.StatusMultipleChoices, []string{"milk", "eggs"}},
		{"/kv/plain/large", http.StatusOK, []string{large}},
		{"/kv/plain/lock", http.StatusOK, []string{"held"}},
		{"/kv/plain/deleted", http.StatusNotFound, nil},
		{"/kv/plain/expired", http.StatusNotFound, nil},
		{"/counter/plain/counter", http.StatusOK, []string{`{"value":5}`}},
		{"/set/plain/set", http.StatusOK, []string{`["milk","tea"]`}},
		{"/hash/plain/hash", http.StatusOK, []string{`{"logins":"3","name":"Ann"}`}},
		{"/zset/plain/zset", http.StatusOK, []string{`[{"item":"ann","score":12.5},{"item":"cid","score":3}]`}},
		{"/buckets/" + firstBucket, http.StatusOK, []string{`"home":true`}},
		{"/buckets/redis-8~one", http.StatusOK, []string{`"home":true`}},
	} {
		r := web.send(t.Context(), node.URL, http.MethodGet, c.path, "", "")
		if r.status != c.status {
			t.Errorf("GET %s: status %d, want %d", c.path, r.status, c.status)
		}
		for _, part := range c.parts {
			if !strings.Contains(string(r.body), part) {
				t.Errorf("GET %s: %.400s does not contain %.80s", c.path, r.body, part)
			}
		}
	}

	var jobs []int
	for job := 2; job <= 300; job++ {
		jobs = append(jobs, job)
	}
	for _, db := range []int{taggedDB, queueDB} {
		r := dialRedis(t, node.Redis, db)
		for _, c := range [][2]string{
			{"GET value", "milk"},
			{"GET counter", "5"},
			{"GET expiring", "tea"},
			{"MGET expired", "[<nil>]"},
			{"MGET deleted", "[<nil>]"},
			{"GET large", large},
			{"EXPIRETIME expiring", "4102444800"},
			{"HMGET hash name logins", "[Ann 3]"},
			{"SMEMBERS set", "[milk]"},
			{"ZRANGE zset 0 -1 WITHSCORES", "[cid 3 ann 12.5]"},
			{"LRANGE {q}ready 0 -1", fmt.Sprint(jobs)},
			{"LRANGE {q}active 0 -1", "[1]"},
			{"MGET {q}first {q}second", "[a b]"},
			{"XRANGE stream - +", "[[1-1 [job a]] [2-1 [job b]]]"},
			{"XPENDING stream workers", "[1 1-1 1-1 [[ann 1]]]"},

			{"INCR counter", "6"},
			{"HINCRBY hash logins 1", "4"},
			{"LMOVE {q}ready {q}active LEFT RIGHT", "2"},
			{"LRANGE {q}active 0 -1", "[1 2]"},
			{"XREADGROUP GROUP workers bob STREAMS stream >", "[[stream [[2-1 [job b]]]]]"},
		} {
			if err := checkReply(t.Context(), r, c[1], splitCommand(c[0])...); err != nil {
				t.Error(err)
			}
		}
	}
}

func splitCommand(line string) (command []any) {
	for word := range strings.FieldsSeq(line) {
		command = append(command, word)
	}
	return command
}
