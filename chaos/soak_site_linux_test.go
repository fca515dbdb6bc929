//go:build e2e

package chaos

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
)

const (
	soakPartitions = 64
	soakTimeout    = 2 * time.Second // short, so that a client visits several nodes during a fault
)

// soakSite is a cluster of TestSoak. Its clients use TLS and tokens.
type soakSite struct {
	*linkSite

	soak       *soak
	roots      *x509.CertPool
	adminToken string
	web        *http.Client
	reader     *client.Client // may read all buckets
}

func (s *soak) startSite(name string, size int) *soakSite {
	site := &soakSite{linkSite: &linkSite{standbySite: newStandbySite(s.t, size), name: name}, soak: s, roots: x509.NewCertPool()}
	for _, n := range site.nodes {
		n.Name = name + "-" + n.Name
		n.Flags = []string{
			"--dev-faults=" + site.DataDir("faults"), fmt.Sprint("--partitions=", soakPartitions),
			"--reap-after=1m", "--reap-every=10s", "--record-cache=4MiB", // these reach a steady state within minutes
		}
	}
	clustertest.StartAll(site.nodes...)
	ca := site.readOutput(0, "ca")
	site.roots.AppendCertsFromPEM(ca)
	site.check(os.WriteFile(site.DataDir("own-ca"), ca, 0o600))
	site.web = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: site.roots}}}
	site.adminToken, site.reader = site.createToken("admin"), site.connectHTTP(site.createToken("read"))[0]
	return site
}

func (s *soakSite) createToken(grant string) string {
	return strings.TrimSpace(string(s.readOutput(0, "token create --role "+grant)))
}

func (s *soakSite) requireTokens() {
	s.runCommand("access close")
	for token, want := range map[string]kv.Code{"": kv.CodeNoAccess, s.createToken("write --bucket other"): kv.CodeLacksRole} {
		_, err := s.connectHTTP(token)[0].Get(s.T.Context(), kv.Key{Bucket: linkedBucket, Name: "k"}, client.Read{})
		if client.CodeOf(err) != want {
			s.T.Fatalf("broken: a read without permission returns %v, want %s", err, want)
		}
	}
}

// connectHTTP returns a client for each node. They never retry, so that the checks know the outcome of every attempt.
func (s *soakSite) connectHTTP(token string) []*client.Client {
	clients := make([]*client.Client, len(s.nodes))
	for i, n := range s.nodes {
		c, err := client.New([]string{"https://" + n.Listen},
			client.Config{Roots: s.roots, Token: token, Attempts: 1, Discovery: client.DiscoveryOff})
		s.check(err)
		s.T.Cleanup(c.Close)
		clients[i] = c
	}
	return clients
}

// connectQueues is like connectHTTP for Redis database 0.
func (s *soakSite) connectQueues() []*redis.Client {
	token, clients := s.createToken("write --bucket "+watchedBucket), make([]*redis.Client, len(s.nodes))
	for i, n := range s.nodes {
		clients[i] = redis.NewClient(&redis.Options{
			Addr: n.Redis, Password: token, TLSConfig: &tls.Config{RootCAs: s.roots}, MaxRetries: -1, ReadTimeout: 20 * time.Second,
			ConnMaxLifetime: *soakRound, // a leak per connection shows only if connections end
		})
		s.T.Cleanup(func() { _ = clients[i].Close() })
	}
	return clients
}

// openURL returns the body of a successful GET request over TLS.
func (s *soakSite) openURL(ctx context.Context, target, token string) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+target, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+token)
	resp, err := s.web.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		return nil, errors.Join(fmt.Errorf("%s: %s", target, resp.Status), resp.Body.Close())
	}
	return resp.Body, nil
}

// scanBucket reads a bucket from all replicas.
func (s *soakSite) scanBucket(bucket string) (bucketModel, error) {
	found := make(bucketModel)
	for e, err := range s.reader.Scan(s.T.Context(), bucket, client.List{R: "all"}) {
		if err != nil {
			return nil, fmt.Errorf("scan %s in %s: %w", bucket, s.name, err)
		}
		found[e.Key.Name] = listValues(e.Object)
	}
	return found, nil
}

func listValues(o client.Object) []string {
	values := make([]string, len(o.Siblings))
	for i, sibling := range o.Siblings {
		values[i] = string(sibling.Data)
	}
	slices.Sort(values)
	return slices.Compact(values)
}

// compareBucket returns the number of keys in a bucket, and an error unless it is equal in both clusters.
func (s *soakSite) compareBucket(other *soakSite, bucket string) (int, error) {
	here, err := s.scanBucket(bucket)
	there, otherErr := other.scanBucket(bucket)
	if err := errors.Join(err, otherErr); err != nil {
		return 0, err
	}
	for _, key := range slices.AppendSeq(slices.Collect(maps.Keys(here)), maps.Keys(there)) {
		if !slices.Equal(here[key], there[key]) {
			return 0, fmt.Errorf("%s/%s is %.8q in %s, and %.8q in %s", bucket, key, here[key], s.name, there[key], other.name)
		}
	}
	return len(here), nil
}

// roamingClient chooses the node for each request of one goroutine. It moves after a failure, and otherwise at random.
type roamingClient[C any] struct {
	soak    *soak
	clients []C
	current int
}

func newRoamingClient[C any](s *soak, clients []C) *roamingClient[C] {
	return &roamingClient[C]{soak: s, clients: clients}
}

func (s *soakSite) connectWriter(bucket string) *roamingClient[*client.Client] {
	return newRoamingClient(s.soak, s.connectHTTP(s.createToken("write --bucket "+bucket)))
}

func (r *roamingClient[C]) pickNode() C {
	if rand.IntN(10) == 0 {
		r.current = rand.IntN(len(r.clients))
	}
	return r.clients[r.current]
}

// faultCodes are the errors that a fault or a busy machine can cause.
var faultCodes = strings.Fields("no_response quorum_unreached timeout stale overloaded not_ready TIMEOUT NOREPLICAS LOADING TRYAGAIN")

// noteResult counts a request, and reports whether it has succeeded. Finding nothing is a success.
func (r *roamingClient[C]) noteResult(err error) bool {
	if err == nil || client.IsNotFound(err) || errors.Is(err, redis.Nil) {
		r.soak.requests.Add(1)
		return true
	}
	code := cmp.Or(string(client.CodeOf(err)), "no_response")
	if reply, ok := errors.AsType[redis.Error](err); ok {
		code, _, _ = strings.Cut(reply.Error(), " ")
	}
	if !slices.Contains(faultCodes, code) {
		r.soak.addViolationf("n%d returns an error that no fault explains: %v", r.current+1, err)
	}
	r.current = (r.current + 1) % len(r.clients)
	r.soak.mu.Lock()
	defer r.soak.mu.Unlock()
	r.soak.failures[code]++
	return false
}

// makeVersion returns a value that begins with its version. The rest depends on the arguments, and cannot be compressed.
func makeVersion(key string, version, size int) client.Value {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, key, "/", version))).Read(data)
	copy(data, fmt.Sprintf("%-8d", version))
	return client.Value{Data: data}
}

// parseVersion checks that makeVersion made each value, and returns the highest version, or 0 if there is no value.
func (s *soak) parseVersion(key string, size int, values []string) (latest int) {
	for _, value := range values {
		text, _, _ := strings.Cut(value, " ")
		if version, _ := strconv.Atoi(text); value == string(makeVersion(key, version, size).Data) {
			latest = max(latest, version)
		} else {
			s.addViolationf("%s has a value that was never written: %.20q", key, value)
		}
	}
	return latest
}
