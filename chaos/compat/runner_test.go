//go:build e2e

package compat

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/fstest"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
)

// A runner runs a suite's script once, through one node.
type runner struct {
	t         *testing.T
	suite     suite
	node      *clustertest.Node
	cli       string
	variables map[string]string
	redis     net.Conn
	replies   *bufio.Reader
}

func newRunner(t *testing.T, s suite, node *clustertest.Node, cli, name string) *runner {
	t.Helper()
	dir := t.TempDir()
	if err := os.CopyFS(dir, fstest.MapFS{"site/page.txt": {Data: []byte("hello")}}); err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("tcp", node.Redis)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &runner{
		t: t, suite: s, node: node, cli: cli, redis: conn, replies: bufio.NewReader(conn),
		variables: map[string]string{"b": s.name + "-" + name, "dir": dir, "large": strings.Repeat("x", 65<<10)},
	}
}

// prepareData creates the buckets and keys that the script expects. It needs a healthy cluster.
func (r *runner) prepareData() {
	if r.suite.greeting != nil {
		for _, command := range r.suite.greeting {
			r.requireSuccess("redis " + command)
		}
		r.requireSuccess("redis DEL none") // creates the database's bucket
		return
	}
	for suffix, properties := range map[string]string{
		"": `"n": 5`, "-lww": `"n": 5, "policy": "lww"`, "-home~one": `"n": 5, "home": true`, "-ttl": `"n": 5, "ttl": "1h"`,
		"-copy": `"n": 3`, "-drop": `"n": 3`, "-empty": `"n": 3`,
	} {
		r.requireSuccess("PUT /buckets/$b" + suffix + " | {" + properties + "}")
	}
	r.fillBucket("$b-drop", 20)
}

// fillBucket writes the keys k0, k1 and so on. Its batches stay below the concurrency that even an overloaded node admits.
func (r *runner) fillBucket(name string, keys int) {
	puts := make([]string, 0, keys)
	for i := range keys {
		puts = append(puts, fmt.Sprintf(`{"put": "%s/k%d", "value": "v", "write_id": "$newid"}`, name, i))
		if len(puts) == 20 || i == keys-1 {
			r.requireSuccess(`POST /batch?w=all | {"requests": [` + strings.Join(puts, ",") + "]}")
			puts = nil
		}
	}
}

func (r *runner) requireSuccess(step string) {
	if o := r.runStep(step); strings.IndexAny(o[resultField], "2+:%") != 0 || strings.Contains(o.String(), ".error.") {
		r.t.Errorf("%.100s: %.500s", step, o)
	}
}

var onlyPrefix = regexp.MustCompile(`^(?:only\((\S+)\) )?(.*)`)

func (r *runner) runSteps(steps []string) []observation {
	all := make([]observation, len(steps))
	for i, step := range steps {
		parts := onlyPrefix.FindStringSubmatch(step)
		all[i] = r.runStep(parts[2])
		all[i].normalizeFields(regexp.MustCompile(parts[1]), strings.NewReplacer(r.variables["dir"], "$dir", r.variables["b"], "$b"))
	}
	return all
}

// runStep runs a step, and repeats it while a busy node refuses it without any effect.
func (r *runner) runStep(step string) (o observation) {
	line, began := os.Expand(step, r.expandVariable), time.Now()
	var err error
	clustertest.Poll(func() bool {
		ctx, cancel := context.WithTimeout(r.t.Context(), clustertest.Timeout)
		defer cancel()
		o = observation{}
		switch kind, rest, _ := strings.Cut(line, " "); kind {
		case "redis":
			o[resultField], err = r.sendRedis(rest)
		case "cli":
			err = r.runCLI(ctx, rest, o)
		case "slow":
			err = r.uploadSlowly(ctx, r.node.Listen, rest, o)
		case "admin":
			err = r.sendHTTP(ctx, r.node.Admin, rest, o)
		default:
			err = r.sendHTTP(ctx, r.node.Listen, line, o)
		}
		return o[resultField] != "-TRYAGAIN" && o["code"] != `"overloaded"` && o["code"] != `"not_ready"`
	})
	if err != nil {
		r.t.Errorf("%.100s: %v", step, err)
	}
	if took := time.Since(began); took > 5*time.Second {
		r.t.Logf("%s: %.60s took %v", r.variables["b"], step, took)
	}
	return o
}

func (r *runner) expandVariable(name string) string {
	if text, isNew := strings.CutPrefix(name, "newid"); isNew {
		offset, err := time.ParseDuration(cmp.Or(text, "0"))
		if err != nil {
			r.t.Errorf("${%s}: %v", name, err)
		}
		name, r.variables["id"] = "id", kv.NewWriteID(time.Now().Add(offset), rand.Uint64).String()
	}
	return r.variables[name]
}

var headerLine = regexp.MustCompile(`^([A-Z][\w-]+): (.*)`)

func parseRequest(ctx context.Context, base, line string) (*http.Request, error) {
	parts := strings.Split(line, " | ")
	header, body := http.Header{}, ""
	for _, part := range parts[1:] {
		if h := headerLine.FindStringSubmatch(part); h != nil {
			header.Add(h[1], h[2])
		} else {
			body = part
		}
	}
	method, target, _ := strings.Cut(parts[0], " ")
	request, err := http.NewRequestWithContext(ctx, method, "http://"+base+"/v1"+target, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header = header
	return request, nil
}

func (r *runner) sendHTTP(ctx context.Context, base, line string, o observation) error {
	request, err := parseRequest(ctx, base, line)
	if err != nil {
		return err
	}
	return r.observeResponse(request, o)
}

// uploadDelay exceeds the second after which a node treats a write as delayed.
const uploadDelay = 1500 * time.Millisecond

// uploadSlowly sends a request's headers, and holds back its body for [uploadDelay]. If the line has a second request, that one
// succeeds before the body is sent.
func (r *runner) uploadSlowly(ctx context.Context, base, line string, o observation) error {
	line, rival, hasRival := strings.Cut(line, " | meanwhile ")
	request, err := parseRequest(ctx, base, line)
	if err != nil {
		return err
	}
	body := request.Body
	delayed, upload := io.Pipe()
	request.Body, request.GetBody = delayed, nil
	var uploading sync.WaitGroup
	defer uploading.Wait()
	uploading.Go(func() {
		select {
		case <-time.After(uploadDelay):
		case <-ctx.Done():
		}
		if hasRival {
			other := runner{t: r.t, node: r.node, variables: map[string]string{}}
			other.requireSuccess(rival) //nolint:contextcheck // each step has its own timeout
		}
		_, err := io.Copy(upload, body)
		upload.CloseWithError(err)
	})
	return r.observeResponse(request, o)
}

func (r *runner) observeResponse(request *http.Request, o observation) error {
	response, err := clustertest.HTTPClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	o.addOutput(string(text))
	o[resultField] = strconv.Itoa(response.StatusCode)
	for name, values := range response.Header {
		o[name] = strings.Join(values, ", ")
	}
	for variable, name := range map[string]string{"context": "X-Starling-Context", "etag": "Etag"} {
		if o[name] != "" {
			r.variables[variable] = o[name]
		}
	}
	return err
}

func (r *runner) runCLI(ctx context.Context, line string, o observation) error {
	line, file, isRedirected := strings.Cut(line, " > ")
	cmd := exec.CommandContext(ctx, r.cli, strings.Fields(line)...)
	cmd.Env = []string{"STARLING_ENDPOINT=" + r.node.URL, "HOME=" + r.variables["dir"]}
	output, err := cmd.Output()
	if cmd.ProcessState == nil || !cmd.ProcessState.Exited() {
		return err
	}
	o.addOutput(string(output))
	o[resultField] = "exit " + strconv.Itoa(cmd.ProcessState.ExitCode())
	if isRedirected {
		return os.WriteFile(file, output, 0o600)
	}
	return nil
}

// sendRedis sends an inline command. It uses no client library, which would hide the types in the reply.
func (r *runner) sendRedis(command string) (string, error) {
	if err := r.redis.SetDeadline(time.Now().Add(clustertest.Timeout)); err != nil {
		return "", err
	}
	if _, err := io.WriteString(r.redis, command+"\r\n"); err != nil {
		return "", err
	}
	return readReply(r.replies)
}

// readReply returns a Redis reply as one line. It keeps only the first word of an error.
func readReply(from *bufio.Reader) (string, error) {
	line, err := from.ReadString('\n')
	if err != nil {
		return "", err
	}
	line = strings.TrimSpace(line)
	n, _ := strconv.Atoi(line[1:])
	switch kind := line[0]; {
	case kind == '-':
		return strings.Fields(line)[0], nil
	case (kind == '$' || kind == '=') && n >= 0:
		data := make([]byte, n+len("\r\n"))
		_, err := io.ReadFull(from, data)
		return fmt.Sprintf("%c%q", kind, data[:n]), err
	case kind == '%':
		n *= 2
	case kind != '*' && kind != '~' && kind != '>':
		return line, nil
	}
	parts := []string{line}
	for range n {
		element, err := readReply(from)
		if err != nil {
			return "", err
		}
		parts = append(parts, element)
	}
	return strings.Join(parts, " "), nil
}
