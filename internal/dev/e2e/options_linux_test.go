//go:build e2e

package e2e

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	core "k8s.io/api/core/v1"
)

// TestPodsWithAllOptions runs a release with the operator's own certificate, required zones, backups and a
// ServiceMonitor. The certificate covers none of the names that the chart's own jobs connect to.
func TestPodsWithAllOptions(t *testing.T) {
	if !isolate(t) {
		return
	}
	const host = "kv.example.org"
	k := newKube(t, renderRelease(t, "--kube-version=1.35.0", "--set=requireZone=true,tls.secretName=own",
		withMonitor+",serviceMonitor.caSecretName=own,serviceMonitor.serverName="+host), "a", "b", "c")
	k.secrets["own"] = newTLSSecret(k, &x509.Certificate{DNSNames: []string{host}})
	if err := (&pod{spec: k.nodes.Spec.Template.Spec}).checkMounts(); err == nil || !strings.Contains(err.Error(), "STARLING_ZONE") {
		t.Errorf("a pod without a zone label is not stopped: %v", err)
	}
	k.startRelease()
	checkZones(k)

	a := newApp(k)
	a.transport.TLSClientConfig.RootCAs = certPool(k.secrets["own"]["ca.crt"])
	k.must(a.put(t.Context(), host, 1))
	k.secrets["metrics"] = map[string]string{"token": k.createToken("metrics")}
	checkScrape(k)

	key, err := age.GenerateX25519Identity()
	k.must(err)
	k.secrets["age"] = map[string]string{"key": key.String()}
	checkBackups(k, "/backup/shop", backupToVolume+",backup.keySecretName=age")
	if files, _ := filepath.Glob(k.dir + "/claim-backups/shop/packs/*.age"); len(files) == 0 {
		t.Error("the volume holds no encrypted backup")
	}
	startClusterObjectStore(k)
	checkBackups(k, "s3://backups/shop", backupToS3+",backup.caSecretName=s3-tls")

	preStop := k.pods[0].spec.Containers[0].Lifecycle.PreStop.Exec.Command
	k.exec(k.pods[0], preStop[1:]...)
	if out, err := k.runHooks(k.objects); err != nil {
		t.Errorf("the upgrade of a healthy cluster is refused: %v: %s", err, out)
	}
}

// newTLSSecret returns the data of a Secret as cert-manager writes it. The certificate is self-signed, and covers the
// names in template.
func newTLSSecret(k *kube, template *x509.Certificate) map[string]string {
	k.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	k.must(err)
	template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), time.Now().AddDate(0, 3, 0)
	certDER, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	k.must(err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	k.must(err)
	cert := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER}))
	return map[string]string{
		"ca.crt": cert, core.TLSCertKey: cert,
		core.TLSPrivateKeyKey: string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})),
	}
}

// startClusterObjectStore starts an S3 server that the pods can reach over HTTPS. The Secret "s3" holds its address
// and credentials, and the Secret "s3-tls" holds its certificate.
func startClusterObjectStore(k *kube) {
	k.t.Helper()
	secret := newTLSSecret(k, &x509.Certificate{IPAddresses: []net.IP{net.ParseIP(serviceIP)}})
	cert, err := tls.X509KeyPair([]byte(secret[core.TLSCertKey]), []byte(secret[core.TLSPrivateKeyKey]))
	k.must(err)
	ln, err := new(net.ListenConfig).Listen(k.t.Context(), "tcp", serviceIP+":0")
	k.must(err)
	server := httptest.NewUnstartedServer(newObjectStore(k.t))
	k.must(server.Listener.Close())
	server.Listener, server.TLS = ln, &tls.Config{Certificates: []tls.Certificate{cert}}
	server.StartTLS()
	k.t.Cleanup(server.Close)
	k.secrets["s3-tls"] = secret
	k.secrets["s3"] = map[string]string{
		"AWS_ENDPOINT_URL": server.URL, "AWS_REGION": "us-east-1", "AWS_ACCESS_KEY_ID": "ann", "AWS_SECRET_ACCESS_KEY": "secret",
	}
}

// checkBackups runs the CronJob that the values describe twice: first without pruning, and then keeping one backup.
// The remaining backup must be intact, and must hold key 1.
func checkBackups(k *kube, repo, values string) {
	t := k.t
	t.Helper()
	run := func(spec core.PodSpec) string {
		out, err := k.runJob("backup", spec)
		if err != nil {
			t.Fatalf("%s: %v: %s", repo, err, out)
		}
		return out
	}
	spec := renderRelease(t, values).backup.Spec.JobTemplate.Spec.Template.Spec
	run(spec)
	out := run(renderRelease(t, values+",backup.keep=1").backup.Spec.JobTemplate.Spec.Template.Spec)
	if !strings.Contains(out, "removed 1 backup") {
		t.Errorf("%s: the second run did not prune the first backup: %s", repo, out)
	}
	spec.InitContainers = nil
	spec.Containers[0].Args = []string{"backup", "verify", repo}
	run(spec)
	spec.Containers[0].Args = []string{"backup", "get", repo, "orders/1"}
	if out := run(spec); !strings.Contains(out, valueOf(1)) {
		t.Errorf("%s: the backup holds the wrong value %.200q", repo, out)
	}
}

// checkScrape finds the targets of the ServiceMonitor as Prometheus would, and checks that each node is scraped exactly once.
func checkScrape(k *kube) {
	k.t.Helper()
	endpoint, scraped := k.monitor.Spec.Endpoints[0], 0
	for _, s := range k.services {
		for _, port := range s.Spec.Ports {
			if port.Name != endpoint.Port || !selects(k.monitor.Spec.Selector.MatchLabels, s.Labels) {
				continue
			}
			for _, p := range k.livePods() {
				if text := scrape(k, endpoint, p.address(port.TargetPort.String())); !strings.Contains(text, "starling_build_info") {
					k.t.Errorf("%s returns no metrics: %.200s", p.name, text)
				}
				scraped++
			}
		}
	}
	if scraped != len(k.pods) {
		k.t.Errorf("the ServiceMonitor has %d targets, want %d", scraped, len(k.pods))
	}
}

// scrape sends the request that the endpoint describes to one target, and returns the response body.
func scrape(k *kube, endpoint scrapeEndpoint, address string) string {
	k.t.Helper()
	ctx, cancel := context.WithTimeout(k.t.Context(), timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint.Scheme+"://"+address+endpoint.Path, nil)
	k.must(err)
	token, ca := endpoint.Authorization.Credentials, endpoint.TLSConfig.CA.Secret
	req.Header.Set("Authorization", "Bearer "+k.secret(token.Name)[token.Key])
	config := &tls.Config{RootCAs: certPool(k.secret(ca.Name)[ca.Key]), ServerName: endpoint.TLSConfig.ServerName}
	res, err := (&http.Transport{TLSClientConfig: config, DisableKeepAlives: true}).RoundTrip(req)
	k.must(err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	k.must(err)
	return string(text)
}
