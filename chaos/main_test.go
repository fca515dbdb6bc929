//go:build e2e

package chaos

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
)

// founders is the number of initial members in most tests.
const founders = 3

// manualJoin makes a new node wait for starling cluster join, instead of joining by itself.
const manualJoin = "--join=manual"

func TestMain(m *testing.M) {
	trials.SetParallel(3)
	if trials.All() { // with TRIALS=all the load leaves no CPU time for a parallel test
		trials.SetParallel(1)
	}
	os.Exit(clustertest.Main(m, ".."))
}

// roundsAndRand returns the number of rounds from CHAOS_ROUNDS, and a random generator seeded from
// CHAOS_SEED. It logs the command that repeats the test.
func roundsAndRand(t *testing.T) (rounds int, rng *rand.Rand) {
	t.Helper()
	number := func(name string, preset int64) int64 {
		if v, err := strconv.ParseInt(os.Getenv(name), 10, 64); err == nil {
			return v
		}
		return preset
	}
	seed := number("CHAOS_SEED", time.Now().UnixNano())
	rounds = int(number("CHAOS_ROUNDS", 1))
	t.Logf("repeat with: CHAOS_SEED=%d CHAOS_ROUNDS=%d go test -tags e2e ./chaos -run '^%s$'", seed, rounds, t.Name())
	return rounds, rand.New(rand.NewPCG(uint64(seed), 0))
}

// writeCertificate writes a self-signed certificate for 127.0.0.1 and its private key, and returns the certificate.
func writeCertificate(t *testing.T, certFile, keyFile string, lifetime time.Duration) *x509.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(lifetime),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: true, BasicConstraintsValid: true,
	}
	signed, err := x509.CreateCertificate(cryptorand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	for path, block := range map[string]pem.Block{
		certFile: {Type: "CERTIFICATE", Bytes: signed}, keyFile: {Type: "PRIVATE KEY", Bytes: private},
	} {
		if err := os.WriteFile(path, pem.EncodeToMemory(&block), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	made, err := x509.ParseCertificate(signed)
	if err != nil {
		t.Fatal(err)
	}
	return made
}

func pause(t *testing.T, d time.Duration) {
	t.Helper()
	select {
	case <-time.After(d):
	case <-t.Context().Done():
	}
}

// rawClient sends plain HTTP requests to a cluster, without the Go client.
type rawClient struct {
	t       *testing.T
	nodes   []string
	http    *http.Client
	clients sync.WaitGroup
}

// reply is the result of an HTTP request. The status is 0 if no response arrived.
type reply struct {
	status  int
	outcome kv.Outcome // for a failed write: whether it may have been applied
	body    []byte
}

func (r reply) ok() bool { return r.status >= 200 && r.status < 300 }

// writeWithRetries sends a write to random nodes, always with the same write ID. It stops when the write
// succeeds or is definitely rejected, or after six attempts.
func (w *rawClient) writeWithRetries(ctx context.Context, method, path, body string) reply {
	id := kv.NewWriteID(time.Now(), rand.Uint64).String()
	last, doubt := reply{outcome: kv.Unknown}, false
	for try := range 6 {
		if last = w.send(ctx, w.nodes[rand.IntN(len(w.nodes))], method, path, body, id); last.ok() {
			return last
		}
		doubt = doubt || last.outcome != kv.NotApplied
		if last.status >= 400 && last.status < 500 && !doubt || ctx.Err() != nil {
			break
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Duration(50*(try+1)) * time.Millisecond):
		}
	}
	if doubt {
		last.outcome = kv.Unknown
	}
	return last
}

func (w *rawClient) send(ctx context.Context, node, method, path, body, id string) reply {
	header := make(http.Header)
	if id != "" {
		header.Set("X-Starling-Write-Id", id)
	}
	return w.sendWithHeader(ctx, node, method, path, body, header)
}

func (w *rawClient) sendWithHeader(ctx context.Context, node, method, path, body string, header http.Header) reply {
	req, err := http.NewRequestWithContext(context.WithoutCancel(ctx), method, node+"/v1"+path, strings.NewReader(body))
	if err != nil {
		w.t.Error(err)
		return reply{}
	}
	req.Header = header
	resp, err := w.http.Do(req)
	if err != nil {
		return reply{outcome: kv.Unknown}
	}
	defer func() { _ = resp.Body.Close() }()
	r := reply{status: resp.StatusCode}
	if r.body, err = io.ReadAll(resp.Body); err != nil {
		return reply{outcome: kv.Unknown}
	}
	if !r.ok() {
		var e struct {
			Outcome kv.Outcome `json:"outcome"`
		}
		if json.Unmarshal(r.body, &e) != nil || e.Outcome == "" {
			e.Outcome = kv.Unknown
		}
		r.outcome = e.Outcome
	}
	return r
}

// mustSend sends a request to the first node, and fails the test unless it succeeds.
func (w *rawClient) mustSend(method, path, body string) {
	w.t.Helper()
	r := w.send(w.t.Context(), w.nodes[0], method, path, body, "")
	if !r.ok() {
		w.t.Fatalf("%s %s: %d %s", method, path, r.status, r.body)
	}
}

// awaitAgreement reads path with r=all through every node until all responses are equal, and returns that
// response. The path must end in "?" or "&".
func (w *rawClient) awaitAgreement(path string) []byte {
	w.t.Helper()
	deadline := time.Now().Add(time.Minute)
	for {
		all := make([][]byte, 0, len(w.nodes))
		for _, n := range w.nodes {
			r := w.send(w.t.Context(), n, http.MethodGet, path+"r=all", "", "")
			if !r.ok() {
				r.body = fmt.Appendf(nil, "%d %s", r.status, r.body)
			}
			all = append(all, r.body)
		}
		same := !slices.ContainsFunc(all, func(b []byte) bool { return !bytes.Equal(b, all[0]) })
		switch {
		case same:
			return all[0]
		case time.Now().After(deadline):
			w.t.Fatalf("%s: the nodes still do not agree after a minute: %s", path, bytes.Join(all, []byte(" | ")))
		}
		pause(w.t, time.Second)
	}
}

// incrementUntilDone increments a counter until ctx is canceled, so that the nodes keep exchanging their
// clock readings.
func (w *rawClient) incrementUntilDone(ctx context.Context) {
	for ctx.Err() == nil {
		w.writeWithRetries(ctx, http.MethodPost, "/counter/chaos/visits", `{"add": 1}`)
	}
}
