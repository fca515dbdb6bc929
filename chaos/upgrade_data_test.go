//go:build e2e

package chaos

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/devcluster/clustertest"
)

// releaseData is the data directory of a single-node cluster of release 0.3 that was shut down cleanly. A
// test in package badgerengine checks its records individually.
const releaseData = "../node/storage/badgerengine/testdata/release-3ea77b2.tar.gz"

// TestServesDataOfPreviousRelease starts a node on a data directory written by release 0.3. Clients must be
// able to read every kind of data, and to continue writing to it.
func TestServesDataOfPreviousRelease(t *testing.T) {
	t.Parallel()
	s := clustertest.New(t, 1, 1)
	s.Redis = true
	if out, err := s.Run("tar", "-xzf", releaseData, "-C", s.Dir); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	node := s.StartFounders("--dir="+s.DataDir("data"), "--timeout=30s")[0]

	large := strings.Repeat("large ", 350_000)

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
		{"/buckets/redis-0~tag", http.StatusOK, []string{`"home":true`}},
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
		r := redis.NewClient(&redis.Options{Addr: node.Redis, DB: db, Protocol: 2, MaxRetries: -1, ReadTimeout: clustertest.Timeout})
		t.Cleanup(func() { _ = r.Close() })
		for _, c := range [][2]string{
			{"MGET value counter expiring expired deleted", "[milk 5 tea <nil> <nil>]"},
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
			var command []any
			for word := range strings.FieldsSeq(c[0]) {
				command = append(command, word)
			}
			if got, err := r.Do(t.Context(), command...).Result(); err != nil || fmt.Sprint(got) != c[1] {
				t.Errorf("%s in database %d: %.80s, error %v; want %.80s", c[0], db, fmt.Sprint(got), err, c[1])
			}
		}
	}
}
