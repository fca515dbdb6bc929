//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sync/errgroup"
)

// serviceName is the host name that the chart's installation notes tell clients to connect to.
const serviceName = "shop-starling." + namespace

// renderRelease renders the chart for the simulated cluster. Few partitions keep the tests quick.
func renderRelease(t *testing.T, args ...string) objects {
	t.Helper()
	return render(t, append([]string{"--namespace=" + namespace, "--set=settings.partitions=64"}, args...)...)
}

// app is a client that follows the chart's notes: it connects to the Service, with the CA certificate and a token.
type app struct {
	token     string
	transport *http.Transport
}

func newApp(k *kube) app {
	k.t.Helper()
	return app{
		token: k.createToken("write"),
		transport: &http.Transport{
			TLSClientConfig: &tls.Config{RootCAs: certPool(k.exec(k.pods[0], "ca"))}, MaxIdleConnsPerHost: parallelRequests,
			DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
				_, port, _ := net.SplitHostPort(address)
				return new(net.Dialer).DialContext(ctx, network, net.JoinHostPort(serviceIP, port))
			},
		},
	}
}

func certPool(text string) *x509.CertPool {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(text))
	return roots
}

func (k *kube) createToken(role string) string {
	k.t.Helper()
	return strings.TrimSpace(k.exec(k.pods[0], "token", "create", "--role", role))
}

func valueOf(key int) string { return strings.Repeat(fmt.Sprintf("%7d,", key), 1024) }

func (a app) put(ctx context.Context, host string, key int) error {
	_, err := a.request(ctx, http.MethodPut, host, key, valueOf(key))
	return err
}

func (a app) verify(ctx context.Context, host string, key int) error {
	got, err := a.request(ctx, http.MethodGet, host, key, "")
	if err == nil && got != valueOf(key) {
		err = fmt.Errorf("key %d has the wrong value %.40q", key, got)
	}
	return err
}

func (a app) request(ctx context.Context, method, host string, key int, body string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	url := fmt.Sprintf("https://%s/v1/kv/orders/%d?timeout=30s", net.JoinHostPort(host, "8701"), key)
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	req.Header.Set("Authorization", "Bearer "+a.token)
	res, err := a.transport.RoundTrip(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode/100 != 2 {
		err = fmt.Errorf("%s %s: %s: %.200s", method, url, res.Status, text)
	}
	return string(text), err
}

const parallelRequests = 16

// forKeys calls do, which is a.put or a.verify, for the keys numbered 0 to n-1. The requests go through the
// client Service, on new connections.
func (a app) forKeys(ctx context.Context, n int, do func(ctx context.Context, host string, key int) error) error {
	a.transport.CloseIdleConnections()
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelRequests)
	for key := range n {
		group.Go(func() error { return do(ctx, serviceName, key) })
	}
	return group.Wait()
}

// member is one entry in the JSON output of starling cluster.
type member struct {
	Node  string `json:"node"`
	Zone  string `json:"zone"`
	Alive bool   `json:"alive"`
}

func (k *kube) members(via *pod) []member {
	k.t.Helper()
	var cluster struct {
		Members []member `json:"members"`
	}
	k.must(json.Unmarshal([]byte(k.exec(via, "cluster", "-o", "json")), &cluster))
	return cluster.Members
}

// awaitFailuresNoticed waits until every remaining node knows which pods are down. Before that, the failures
// cannot affect a node's readiness.
func (k *kube) awaitFailuresNoticed() {
	k.t.Helper()
	for _, p := range k.livePods() {
		k.await(p.name+" has noticed the failure", func() bool {
			for i, m := range k.members(p) {
				if m.Alive && k.pods[i].deleted {
					return false
				}
			}
			return true
		})
	}
}

func TestPodsServeClientsAndUpgrade(t *testing.T) {
	if !isolate(t) {
		return
	}
	k := install(t, renderRelease(t, "--set=settings.redis=0.0.0.0:6380", withMonitor), "a", "b", "c")
	a := newApp(k)
	checkZones(k)
	k.secrets["metrics"] = map[string]string{"token": k.createToken("metrics"), "ca.crt": k.exec(k.pods[0], "ca")}
	checkScrape(k)
	for key, host := range []string{"shop-starling", serviceName, serviceName + ".svc", "shop-starling." + domain} {
		k.must(a.put(t.Context(), host, key))
	}
	checkRedis(k, a)

	if out, err := k.runHooks(k.objects); err != nil {
		t.Errorf("the upgrade of a healthy cluster is refused: %v: %s", err, out)
	}
	if out, err := k.runHooks(renderRelease(t, "--set=replicas=2")); err == nil || !strings.Contains(out, "cluster leave shop-starling-2") {
		t.Errorf("an upgrade that removes a member is not refused with the remedy: %v: %s", err, out)
	}
	checkUpdateWhilePodIsDown(k, a)
	k.must(a.forKeys(t.Context(), 4, a.verify))
}

func checkZones(k *kube) {
	k.t.Helper()
	for i, m := range k.members(k.pods[0]) {
		if m.Zone != k.pods[i].zone {
			k.t.Errorf("%s is in zone %q, but its pod is in %q", m.Node, m.Zone, k.pods[i].zone)
		}
	}
}

func checkRedis(k *kube, a app) {
	k.t.Helper()
	ctx, cancel := context.WithTimeout(k.t.Context(), timeout)
	defer cancel()
	dialer := tls.Dialer{Config: &tls.Config{RootCAs: a.transport.TLSClientConfig.RootCAs, ServerName: serviceName}}
	conn, err := dialer.DialContext(ctx, "tcp", serviceIP+":6379")
	k.must(err)
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	_, err = fmt.Fprintf(conn, "AUTH %s\r\n", a.token)
	k.must(err)
	if reply, err := bufio.NewReader(conn).ReadString('\n'); reply != "+OK\r\n" {
		k.t.Errorf("Redis AUTH through the Service: %q, %v", reply, err)
	}
}

// checkUpdateWhilePodIsDown deletes the last pod while the first one is down, as the StatefulSet controller does in a
// rolling update. The cluster must keep its quorum throughout.
func checkUpdateWhilePodIsDown(k *kube, a app) {
	t := k.t
	t.Helper()
	k.kill(k.pods[0])
	last := k.pods[2]
	preStop := k.start(last.command(t.Context(), last.spec.Containers[0].Lifecycle.PreStop.Exec.Command...))
	if out, err := k.runHooks(k.objects); err == nil || !strings.Contains(out, "shop-starling-0") {
		t.Errorf("an upgrade while a member is down is not refused with its name: %v: %s", err, out)
	}
	k.awaitFailuresNoticed()
	k.awaitReady()
	k.markDeleted(last)
	if preStop.hasExited() {
		t.Fatalf("the preStop hook lets a second node stop: %v", preStop.err)
	}
	k.must(a.forKeys(t.Context(), 4, a.verify))

	k.startPod(0)
	k.await("the preStop hook returns", preStop.hasExited)
	k.must(preStop.err)
	k.must(last.node.Process.Signal(syscall.SIGTERM))
	k.await("the node delays its shutdown", func() bool {
		log, err := os.ReadFile(last.root + ".log")
		return err == nil && strings.Contains(string(log), "shutdown delay")
	})
	k.await("the node exits", last.node.hasExited)
	k.must(last.node.err)
	k.kill(last)
	k.must(a.forKeys(t.Context(), 4, a.verify))
	k.startPod(2)
	k.awaitReady()
}

// This test simulates replacing every machine of a cluster that uses local disks, so each pod loses its disk
// in turn. The next pod is killed as soon as all pods are ready, as the PodDisruptionBudget permits. The
// preStop hook does not run, so only the readiness probe protects the data.
func TestPodsKeepDataWhenAllDisksAreReplaced(t *testing.T) {
	if !isolate(t) {
		return
	}
	const keys = 3000
	k := install(t, renderRelease(t), "")
	a := newApp(k)
	k.must(a.forKeys(t.Context(), keys, a.put))
	// A write may be stored on only two disks, but disks are wiped one at a time, so one copy always
	// survives.
	for i, p := range slices.Backward(k.pods) {
		k.kill(p)
		k.must(os.RemoveAll(p.root + "/data"))
		k.startPod(i)
		k.awaitReady()
	}
	k.must(a.forKeys(t.Context(), keys, a.verify))
}

func TestPodsStayReadyWhenOneOfTwoZonesFails(t *testing.T) {
	if !isolate(t) {
		return
	}
	k := install(t, renderRelease(t, "--set=replicas=4,settings.default-n=4,settings.default-r=local_quorum,settings.default-w=local_quorum"),
		"east", "west")
	a := newApp(k)
	k.kill(k.pods[1])
	k.kill(k.pods[3])
	k.awaitFailuresNoticed()
	k.awaitReady()
	k.must(a.forKeys(t.Context(), 20, a.put))
	k.must(a.forKeys(t.Context(), 20, a.verify))
}
