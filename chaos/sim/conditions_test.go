package sim

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/chaos/sim/random"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

// The tests in this file send conditional writes to the production HTTP handlers, in the notation of [routeCase].

// creations are the requests that create a key only if it has no value.
var creations = []string{
	"PUT /kv/$key?ttl=2s&exclusive=true | X-Starling-Write-Id: $id < v",
	"PUT /kv/$key?ttl=2s | If-None-Match: * | X-Starling-Write-Id: $id < v",
	`POST /batch < {"requests": [{"put": "$key", "value": "v", "ttl": "2s", "if_none_match": "*", "write_id": "$id"}]}`,
}

const renewal = "PUT /kv/$key?ttl=2s | If-Match: $etag | X-Starling-Write-Id: $id < v"

func forEachRouteBucket(t *testing.T, play func(*routeScene)) {
	t.Helper()
	for _, name := range slices.Sorted(maps.Keys(routeBuckets)) {
		t.Run(name, func(t *testing.T) { playRouteScene(t, name, play) })
	}
}

// newContenders returns a client of each node. They share a new key, and each has a write ID.
func (s *routeScene) newContenders() (clients []*routeClient) {
	s.prefixes++
	key := s.findKey(fmt.Sprintf("k%d-", s.prefixes))
	for _, m := range s.machines {
		c := &routeClient{server: s.servers[m], variables: map[string]string{"key": key}}
		s.renewWriteID(c)
		clients = append(clients, c)
	}
	return clients
}

func (s *routeScene) renewWriteID(c *routeClient) {
	s.prefixes++
	c.variables["id"] = kv.NewWriteID(time.Now(), random.NewRand(1, uint64(s.prefixes)).Uint64).String()
}

// countWinners lets the clients send a request concurrently, and returns how many succeed. The others must get the given code.
func (s *routeScene) countWinners(request string, code kv.Code, clients ...*routeClient) int {
	var winners atomic.Int32
	s.runConcurrently(clients, func(c *routeClient) {
		near, far := net.Pipe()
		defer near.Close()
		c.server.ServeConn(loopbackConn{far}, httpd.DataPort, false)
		if err := c.send(near, request); err == nil {
			winners.Add(1)
		} else if !strings.Contains(err.Error(), `"code":"`+string(code)+`"`) {
			s.t.Errorf("%s: %v, want the code %s", request, err, code)
		}
	})
	return int(winners.Load())
}

func (s *routeScene) expectWinners(want int, request string, code kv.Code, clients ...*routeClient) {
	s.t.Helper()
	if got := s.countWinners(request, code, clients...); got != want {
		s.t.Errorf("%s: %d of %d clients succeeded, want %d", request, got, len(clients), want)
	}
}

func TestCreationHasOneWinner(t *testing.T) {
	forEachRouteBucket(t, func(s *routeScene) {
		for range 5 {
			for _, request := range creations {
				s.expectWinners(1, request, kv.CodePrecondition, s.newContenders()...)
			}
		}
	})
}

func TestCompareAndSwapHasOneWinnerOrIsRefused(t *testing.T) {
	forEachRouteBucket(t, func(s *routeScene) {
		want, code := 0, kv.CodeContextRequired
		if routeBuckets[s.bucket].Home {
			want, code = 1, kv.CodePrecondition
		}
		for _, request := range []string{
			renewal, "PUT /kv/$key?overwrite=true | If-Match: $etag < v", "DELETE /kv/$key | If-Match: $etag",
			`POST /batch < {"requests": [{"put": "$key", "value": "v", "if_match": "\"$bare\""}]}`,
			`POST /batch < {"requests": [{"delete": "$key", "if_match": "\"$bare\""}]}`,
		} {
			clients := s.newContenders()
			s.expectWinners(1, "PUT /kv/$key < old", "", clients[0])
			etag := clients[0].variables["etag"]
			for _, c := range clients {
				c.variables["etag"], c.variables["bare"] = etag, strings.Trim(etag, `"`)
			}
			s.expectWinners(want, request, code, clients...)
		}
	})
}

// TestRetryOfLostLockFails retries a write while its lock is held, after it has expired, and after another client has acquired it.
func TestRetryOfLostLockFails(t *testing.T) {
	forEachRouteBucket(t, func(s *routeScene) {
		requests := creations
		if routeBuckets[s.bucket].Home {
			requests = append(slices.Clip(requests), renewal)
		}
		for _, request := range requests {
			clients := s.newContenders()
			ann, bob := clients[0], clients[1]
			if request == renewal {
				s.expectWinners(1, creations[0], "", ann)
				s.renewWriteID(ann)
			}
			sent := maps.Clone(ann.variables)
			attempt := func(want int) {
				s.t.Helper()
				ann.variables = maps.Clone(sent)
				s.expectWinners(want, request, kv.CodePrecondition, ann)
			}
			attempt(1)
			attempt(1)
			s.wait(3 * time.Second)
			attempt(0)
			s.renewWriteID(bob)
			s.expectWinners(1, creations[0], "", bob)
			attempt(0)
			s.expectWinners(1, "GET /kv/$key | If-Match: $etag", "", bob)
		}
	})
}
