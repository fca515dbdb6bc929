//go:build e2e

package e2e

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	core "k8s.io/api/core/v1"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// This file simulates the parts of Kubernetes that the chart relies on: the kubelet, cluster DNS and the client
// Service. Each pod has its own network namespace and host name, and a root directory that holds only the binary and
// the pod's volumes. So the commands, paths and ports are exactly those that "helm template" renders.
// The tests play the StatefulSet controller themselves.

var binary = flag.String("starling", "", "absolute path of a static starling binary; without it, the tests that run pods are skipped")

const (
	namespace = "prod"
	domain    = namespace + ".svc.cluster.local"
	// subnet is the prefix of all simulated IP addresses, which exist only inside the test's network
	// namespace. Pods get the addresses that follow serviceIP.
	subnet    = "192.0.2."
	serviceIP = subnet + "1"
	// isolatedVariable names an environment variable that is set only when the test process has been
	// re-executed inside its own Linux namespaces.
	isolatedVariable = "DEPLOY_TEST_ISOLATED"
	// timeout limits every wait. It is generous, so that a loaded machine does not fail the tests.
	timeout = 3 * time.Minute
)

// isolate runs the calling test again in new user and network namespaces. It returns true in that second run only.
func isolate(t *testing.T) bool {
	t.Helper()
	return isolateWithUsers(t, 1)
}

// isolateWithUsers is like [isolate], but the user namespace has the given number of users and groups. More than one needs root.
func isolateWithUsers(t *testing.T, users int) bool {
	t.Helper()
	if os.Getenv(isolatedVariable) != "" {
		return true
	}
	if *binary == "" {
		t.Skip("needs -starling: deploy/check.sh runs this test")
	}
	t.Parallel()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^"+t.Name()+"$", "-starling="+*binary)
	cmd.Env = append(os.Environ(), isolatedVariable+"=1", clustertest.BinaryVariable+"="+*binary)
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: users}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: users}}, GidMappingsEnableSetgroups: users > 1,
	}
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	if err != nil {
		t.Fatal(err)
	}
	return false
}

// testbed runs the processes of an isolated test, and connects their network namespaces.
type testbed struct {
	t   *testing.T
	dir string
}

// newTestbed creates a network in which the test itself has the given address.
func newTestbed(t *testing.T, ip string) testbed {
	t.Helper()
	b := testbed{t: t, dir: t.TempDir()}
	b.shellf("ip link set lo up && ip link add name cni type bridge && ip addr add %s/24 dev cni && ip link set cni up", ip)
	t.Cleanup(b.printLogs)
	return b
}

// startSandbox starts an idle process that has its own host name, address and mounts.
func (b testbed) startSandbox(name, ip string) *exec.Cmd {
	b.t.Helper()
	sandbox := exec.CommandContext(b.t.Context(), "sleep", "infinity")
	sandbox.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWUTS | syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL,
	}
	b.start(sandbox)
	b.shellf(`ip link add name veth%[1]d type veth peer name eth0 netns %[1]d && ip link set veth%[1]d master cni up &&
		nsenter -t %[1]d -n -u sh -c 'hostname %[2]s && ip link set lo up && ip addr add %[3]s/24 dev eth0 && ip link set eth0 up'`,
		sandbox.Process.Pid, name, ip)
	return sandbox
}

// kube is a simulated Kubernetes cluster with one release of the chart.
type kube struct {
	objects
	testbed

	zones   []string // pod i runs in zones[i % len(zones)]
	created int      // number of pods created so far, from which each new pod's IP address is derived

	secrets map[string]map[string]string // the data of each Secret, by name

	mu   sync.Mutex
	pods []*pod // the pods of the StatefulSet, indexed by ordinal
}

// pod is a sandbox for one container.
type pod struct {
	name, ip, zone string
	spec           core.PodSpec
	root           string
	secretEnv      []string  // the variables that envFrom provides, as NAME=value
	sandbox        *exec.Cmd // an idle process that keeps the pod's namespaces alive
	node           *process
	deleted        bool // guarded by kube.mu
}

// process is a command that runs in the background.
type process struct {
	*exec.Cmd

	exited chan struct{}
	err    error // valid once exited is closed
}

// install creates a Kubernetes cluster, and starts the release in it.
func install(t *testing.T, o objects, zones ...string) *kube {
	t.Helper()
	k := newKube(t, o, zones...)
	k.startRelease()
	return k
}

// newKube creates a Kubernetes cluster that has the cluster secret, but no pods yet.
func newKube(t *testing.T, o objects, zones ...string) *kube {
	t.Helper()
	k := &kube{objects: o, testbed: newTestbed(t, serviceIP), zones: zones, pods: make([]*pod, *o.nodes.Spec.Replicas)}
	k.secrets = map[string]map[string]string{"starling": {"secret": strings.Repeat("5a", 32)}}
	return k
}

// startRelease creates the pods and the client Service, and waits until all pods are ready.
func (k *kube) startRelease() {
	k.t.Helper()
	for _, port := range k.service(false).Spec.Ports {
		k.proxy(port)
	}
	for i := range k.pods {
		k.startPod(i)
	}
	k.awaitReady()
}

func (b testbed) must(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatal(err)
	}
}

func (b testbed) shellf(format string, args ...any) {
	b.t.Helper()
	script := fmt.Sprintf(format, args...)
	if out, err := exec.CommandContext(b.t.Context(), "sh", "-c", script).CombinedOutput(); err != nil {
		b.t.Fatalf("%s: %v: %s", script, err, out)
	}
}

func (b testbed) await(what string, done func() bool) {
	b.t.Helper()
	began := time.Now()
	for giveUp := time.After(timeout); !done(); {
		select {
		case <-time.After(50 * time.Millisecond):
		case <-giveUp:
			b.t.Fatalf("timed out waiting until %s", what)
		}
	}
	b.t.Logf("%s after %v", what, time.Since(began).Round(100*time.Millisecond))
}

// printLogs prints the end of each node's log if the test has failed.
func (b testbed) printLogs() {
	if !b.t.Failed() {
		return
	}
	logs, _ := filepath.Glob(filepath.Join(b.dir, "*.log"))
	for _, path := range logs {
		text, _ := os.ReadFile(path)
		b.t.Logf("%s:\n%s", filepath.Base(path), text[max(0, len(text)-4000):])
	}
}

// service returns the chart's headless Service if headless is true, and otherwise the Service that clients
// use.
func (k *kube) service(headless bool) core.Service {
	return k.services[slices.IndexFunc(k.services, func(s core.Service) bool { return (s.Spec.ClusterIP == core.ClusterIPNone) == headless })]
}

// newPod creates a pod's namespaces, address and volumes. A volume claim keeps the data of earlier pods of that name.
func (k *kube) newPod(name string, spec core.PodSpec) *pod {
	k.t.Helper()
	k.created++
	p := &pod{name: name, ip: subnet + strconv.Itoa(1+k.created), spec: spec, root: filepath.Join(k.dir, name)}
	p.sandbox = k.startSandbox(name, p.ip)
	k.shellf(`mkdir -p %[1]s/bin %[1]s/etc && cp -u "%[2]s" %[1]s/bin/starling`, p.root, *binary)
	for _, mount := range spec.Containers[0].VolumeMounts {
		k.must(os.MkdirAll(p.root+mount.MountPath, 0o700))
		for file, text := range k.volumeFiles(spec, mount.Name) {
			k.must(os.WriteFile(filepath.Join(p.root, mount.MountPath, file), []byte(text), 0o600))
		}
	}
	for _, source := range spec.Containers[0].EnvFrom {
		for variable, value := range k.secret(source.SecretRef.Name) {
			p.secretEnv = append(p.secretEnv, variable+"="+value)
		}
	}
	return p
}

// secret returns the data of a Secret, which must exist.
func (k *kube) secret(name string) map[string]string {
	k.t.Helper()
	data, ok := k.secrets[name]
	if !ok {
		k.t.Fatalf("the Secret %q does not exist", name)
	}
	return data
}

func (k *kube) volumeFiles(spec core.PodSpec, name string) map[string]string {
	k.t.Helper()
	for _, v := range spec.Volumes {
		switch {
		case v.Name != name:
		case v.Secret != nil:
			return k.secret(v.Secret.SecretName)
		case v.ConfigMap != nil && v.ConfigMap.Name == k.settings.Name:
			return k.settings.Data
		}
	}
	return nil
}

// publishDNS simulates cluster DNS by writing its records to a pod's hosts file, including the short names
// that the pod's DNS search list would resolve.
func (k *kube) publishDNS(to *pod) {
	k.t.Helper()
	searches := []string{domain, "svc.cluster.local", "cluster.local"}
	if to.spec.DNSConfig != nil {
		searches = append(searches, to.spec.DNSConfig.Searches...)
	}
	var hosts strings.Builder
	record := func(ip, name string) {
		fmt.Fprintln(&hosts, ip, name)
		for _, search := range searches {
			if short, ok := strings.CutSuffix(name, "."+search); ok {
				fmt.Fprintln(&hosts, ip, short)
			}
		}
	}
	record(serviceIP, k.service(false).Name+"."+domain)
	headless := k.service(true)
	for _, p := range k.livePods() {
		if headless.Spec.PublishNotReadyAddresses || p.isReady() {
			record(p.ip, headless.Name+"."+domain)
			record(p.ip, p.name+"."+k.nodes.Spec.ServiceName+"."+domain)
		}
	}
	k.must(os.WriteFile(to.root+"/etc/hosts.new", []byte(hosts.String()), 0o600))
	k.must(os.Rename(to.root+"/etc/hosts.new", to.root+"/etc/hosts"))
}

// env returns the container's variables as NAME=value.
func (p *pod) env() []string {
	fields := map[string]string{
		"metadata.name": p.name, "status.podIP": p.ip, "metadata.labels['topology.kubernetes.io/zone']": p.zone,
	}
	env := slices.Clone(p.secretEnv)
	for _, v := range p.spec.Containers[0].Env {
		if v.ValueFrom != nil {
			v.Value = fields[v.ValueFrom.FieldRef.FieldPath]
		}
		env = append(env, v.Name+"="+v.Value)
	}
	return env
}

// checkMounts applies the kubelet's rule that a container cannot start if a variable in a subPathExpr is empty.
func (p *pod) checkMounts() error {
	for _, variable := range p.env() {
		name, value, _ := strings.Cut(variable, "=")
		for _, mount := range p.spec.Containers[0].VolumeMounts {
			if value == "" && strings.Contains(mount.SubPathExpr, "$("+name+")") {
				return fmt.Errorf("missing value for %s", name)
			}
		}
	}
	return nil
}

// command returns a command that runs in the container. As in kubectl exec and in lifecycle hooks, $(NAME) is not expanded.
func (p *pod) command(ctx context.Context, argv ...string) *exec.Cmd {
	enter := []string{"-t", strconv.Itoa(p.sandbox.Process.Pid), "-n", "-u", "--root=" + p.root, "--wd=" + p.root}
	cmd := exec.CommandContext(ctx, "nsenter", slices.Concat(enter, argv)...)
	cmd.Env, cmd.SysProcAttr = p.env(), &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// entrypoint returns the container's own command, with $(NAME) expanded.
func (p *pod) entrypoint(ctx context.Context) *exec.Cmd {
	argv := append([]string{"/bin/starling"}, p.spec.Containers[0].Args...)
	for _, variable := range p.env() {
		name, value, _ := strings.Cut(variable, "=")
		for i := range argv {
			argv[i] = strings.ReplaceAll(argv[i], "$("+name+")", value)
		}
	}
	return p.command(ctx, argv...)
}

// address returns the address of a named container port, or of a port number.
func (p *pod) address(port string) string {
	for _, named := range p.spec.Containers[0].Ports {
		if named.Name == port {
			port = strconv.Itoa(int(named.ContainerPort))
		}
	}
	return net.JoinHostPort(p.ip, port)
}

// isReady runs the pod's readiness probe once. The tests probe more often than a real kubelet, and so notice
// a ready pod sooner.
func (p *pod) isReady() bool {
	probe := p.spec.Containers[0].ReadinessProbe
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(probe.TimeoutSeconds)*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.address(probe.HTTPGet.Port.String())+probe.HTTPGet.Path, nil)
	if err != nil {
		return false
	}
	for _, h := range probe.HTTPGet.HTTPHeaders {
		req.Header.Set(h.Name, h.Value)
	}
	res, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return false
	}
	defer res.Body.Close()
	return res.StatusCode == http.StatusOK
}

// start runs a command until it exits or the test ends.
func (b testbed) start(cmd *exec.Cmd) *process {
	b.t.Helper()
	b.must(cmd.Start())
	p := &process{Cmd: cmd, exited: make(chan struct{})}
	go func() {
		defer close(p.exited)
		p.err = cmd.Wait()
	}()
	b.t.Cleanup(func() { <-p.exited })
	return p
}

func (p *process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

// startPod creates the StatefulSet pod with the given ordinal, and gives it a new IP address.
func (k *kube) startPod(ordinal int) {
	k.t.Helper()
	p := k.newPod(fmt.Sprintf("%s-%d", k.nodes.Name, ordinal), k.nodes.Spec.Template.Spec)
	p.zone = k.zones[ordinal%len(k.zones)]
	k.must(p.checkMounts())
	k.mu.Lock()
	k.pods[ordinal] = p
	k.mu.Unlock()
	for _, each := range k.livePods() {
		k.publishDNS(each)
	}
	log, err := os.OpenFile(p.root+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	k.must(err)
	defer log.Close()
	cmd := p.entrypoint(k.t.Context())
	cmd.Stderr = log
	p.node = k.start(cmd)
}

// markDeleted takes a pod out of the client Service. The Starling process in the pod keeps running.
func (k *kube) markDeleted(p *pod) {
	k.mu.Lock()
	defer k.mu.Unlock()
	p.deleted = true
}

// kill terminates a pod without running its preStop hook, as when its machine fails.
func (k *kube) kill(p *pod) {
	k.markDeleted(p)
	_ = p.node.Process.Kill() // the node may have exited already
	<-p.node.exited
	k.must(p.sandbox.Process.Kill())
}

func (k *kube) livePods() []*pod {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(k.pods), func(p *pod) bool { return p == nil || p.deleted })
}

// awaitReady waits until all pods that are not deleted are ready.
func (k *kube) awaitReady() {
	k.t.Helper()
	k.await("the pods are ready", func() bool {
		return !slices.ContainsFunc(k.livePods(), func(p *pod) bool {
			if p.node.hasExited() {
				k.t.Fatalf("%s has exited: %v", p.name, p.node.err)
			}
			return !p.isReady()
		})
	})
}

// exec runs starling in a pod, like kubectl exec, and returns its output.
func (k *kube) exec(p *pod, args ...string) string {
	k.t.Helper()
	var stderr strings.Builder
	cmd := p.command(k.t.Context(), append([]string{"/bin/starling"}, args...)...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		k.t.Fatalf("starling %q: %v: %s%s", args, err, out, &stderr)
	}
	return string(out)
}

// runHooks runs the upgrade hooks of a Helm revision, one after the other. It returns the output and the
// error of the first hook that fails.
func (k *kube) runHooks(revision objects) (string, error) {
	k.t.Helper()
	for _, job := range revision.hooks {
		if out, err := k.runJob(job.Name, job.Spec.Template.Spec); err != nil {
			return out, err
		}
	}
	return "", nil
}

// runJob runs the init containers and then the containers of a job's pod, until one of them fails. It returns the
// output of the last one that ran. Each container has its own sandbox, so it sees only the volumes that it mounts.
func (k *kube) runJob(name string, spec core.PodSpec) (string, error) {
	k.t.Helper()
	var out []byte
	for _, container := range slices.Concat(spec.InitContainers, spec.Containers) {
		spec.Containers = []core.Container{container}
		p := k.newPod(fmt.Sprintf("%s-%d", name, k.created), spec)
		k.publishDNS(p)
		detach := k.attachClaim(p)
		var err error
		out, err = p.entrypoint(k.t.Context()).CombinedOutput()
		detach()
		if err != nil {
			return string(out), fmt.Errorf("%s: %w", name, err)
		}
	}
	return string(out), nil
}

// attachClaim moves the directory of the pod's PersistentVolumeClaim, if it mounts one, into the pod. The returned
// function moves it back.
func (k *kube) attachClaim(p *pod) (detach func()) {
	k.t.Helper()
	for _, v := range p.spec.Volumes {
		for _, mount := range p.spec.Containers[0].VolumeMounts {
			if v.PersistentVolumeClaim != nil && mount.Name == v.Name {
				claim, inside := filepath.Join(k.dir, "claim-"+v.PersistentVolumeClaim.ClaimName), p.root+mount.MountPath
				k.must(os.MkdirAll(claim, 0o700))
				k.must(os.Remove(inside))
				k.must(os.Rename(claim, inside))
				return func() { k.must(os.Rename(inside, claim)) }
			}
		}
	}
	return func() {}
}

// proxy serves one port of the client Service: it forwards each connection to the next pod that is ready.
func (k *kube) proxy(port core.ServicePort) {
	k.t.Helper()
	ln, err := new(net.ListenConfig).Listen(k.t.Context(), "tcp", net.JoinHostPort(serviceIP, strconv.Itoa(int(port.Port))))
	k.must(err)
	var running sync.WaitGroup
	running.Go(func() {
		for turn := 0; ; turn++ {
			client, err := ln.Accept()
			if err != nil {
				return
			}
			running.Go(func() {
				defer client.Close()
				pods := k.livePods()
				for i := range pods {
					if p := pods[(turn+i)%len(pods)]; p.isReady() {
						forward(k.t.Context(), client, p.address(port.TargetPort.String()))
						return
					}
				}
			})
		}
	})
	k.t.Cleanup(func() {
		_ = ln.Close()
		running.Wait()
	})
}

// forward copies between a client and an address until one of them closes its connection or ctx ends.
func forward(ctx context.Context, client net.Conn, address string) {
	server, err := (&net.Dialer{Timeout: timeout}).DialContext(ctx, "tcp", address)
	if err != nil {
		return
	}
	closeBoth := func() { _, _ = client.Close(), server.Close() }
	defer context.AfterFunc(ctx, closeBoth)()
	var copying sync.WaitGroup
	for _, ends := range [][2]net.Conn{{client, server}, {server, client}} {
		copying.Go(func() {
			defer closeBoth()
			_, _ = io.Copy(ends[0], ends[1])
		})
	}
	copying.Wait()
}
