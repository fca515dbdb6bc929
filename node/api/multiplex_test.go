package api

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

const greeting = "STARLING-MULTIPLEX/1\r\n\r\n"

// sharedClient is a connection after the greeting.
type sharedClient struct {
	*rawClient

	methods map[uint32]string // by call
}

func (w *rawClient) greet() *sharedClient {
	w.t.Helper()
	w.send(greeting)
	reply := make([]byte, len(greeting))
	if _, err := io.ReadFull(w.in, reply); err != nil || string(reply) != greeting {
		w.t.Fatalf("the greeting got %q, %v", reply, err)
	}
	return &sharedClient{w, map[uint32]string{}}
}

func formatFrame(number uint32, message string) string {
	return string(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, uint32(len(message))), number)) + message
}

// start sends the requests with one write, and returns the number of the first call.
func (c *sharedClient) start(requests ...string) (first uint32) {
	c.t.Helper()
	first = uint32(len(c.methods)) + 1
	var frames strings.Builder
	for i, r := range requests {
		c.methods[first+uint32(i)], _, _ = strings.Cut(r, " ")
		frames.WriteString(formatFrame(first+uint32(i), r))
	}
	c.send(frames.String())
	return first
}

// readFrame returns the next response. Its status is 0 if the frame is empty.
func (c *sharedClient) readFrame() (number uint32, a response) {
	c.t.Helper()
	var head [2]uint32
	if err := binary.Read(c.in, binary.BigEndian, &head); err != nil || head[0] > 64<<10 {
		c.t.Fatalf("no frame: %v, %v", head, err)
	}
	if head[0] == 0 {
		return head[1], a
	}
	message := rawClient{t: c.t, in: bufio.NewReader(io.LimitReader(c.in, int64(head[0])))}
	a = message.readResponse(c.methods[head[1]])
	if rest, _ := io.ReadAll(message.in); len(rest) > 0 || len(a.TransferEncoding) > 0 {
		c.t.Errorf("call %d: the response is chunked, or followed by %q", head[1], rest)
	}
	return head[1], a
}

// callAll returns the responses in the order of the requests.
func (c *sharedClient) callAll(requests ...string) []response {
	c.t.Helper()
	first, responses := c.start(requests...), make([]response, len(requests))
	for range requests {
		number, a := c.readFrame()
		responses[number-first] = a
	}
	return responses
}

func (c *sharedClient) expectStatuses(requests []string, want ...int) {
	c.t.Helper()
	got := make([]int, 0, len(requests))
	for _, a := range c.callAll(requests...) {
		got = append(got, a.status)
	}
	if !slices.Equal(got, want) {
		c.t.Errorf("got the statuses %v, want %v", got, want)
	}
}

func (c *sharedClient) expectFrame(number uint32, status int) {
	c.t.Helper()
	if got, a := c.readFrame(); got != number || a.status != status {
		c.t.Errorf("got status %d for call %d, want %d for call %d", a.status, got, status, number)
	}
}

func formatPut(target, body string, header ...string) string {
	return formatRequest("PUT", target, append(header, fmt.Sprint("Content-Length: ", len(body)))...) + body
}

// namedValues serves reads by the key's name. Its groups leave the keys "alone" and "slow" to Get.
type namedValues struct {
	fakeKV

	release chan struct{} // ends the requests for "slow"

	groupsMu sync.Mutex
	groups   [][]string
}

func startNamedValues(t *testing.T, change ...func(*Options)) (*testServer, *namedValues) {
	t.Helper()
	store := &namedValues{release: make(chan struct{})}
	store.get = store.readByName
	store.put = func(ctx context.Context, p coordinator.Put) (coordinator.PutResult, error) {
		_, err := store.readByName(ctx, coordinator.Get{Key: p.Key})
		return coordinator.PutResult{Siblings: 1}, err
	}
	return startServer(t, store, append(change, func(o *Options) { o.Groups = store })...), store
}

func (s *namedValues) readByName(ctx context.Context, g coordinator.Get) (coordinator.GetResult, error) {
	var size int
	switch name := g.Key.Name; {
	case name == "slow":
		select {
		case <-s.release:
		case <-ctx.Done():
		}
	case name == "missing":
		return readResult(), nil
	case name == "panic":
		panic("a test")
	case name == "siblings":
		return readResult(newValue(1, "milk"), newValue(2, "tea")), nil
	case name == "large-siblings":
		return readResult(newValue(1, strings.Repeat("a", 30<<10)), newValue(2, strings.Repeat("b", 30<<10))), nil
	case strings.HasPrefix(name, "size"):
		_, _ = fmt.Sscanf(name, "size%d", &size)
		return readResult(newValue(1, strings.Repeat("v", size))), nil
	}
	return readResult(newValue(1, g.Key.Name)), nil
}

func (s *namedValues) GetAll(ctx context.Context, gets []*coordinator.SharedGet, report func([]*coordinator.SharedGet)) {
	names := make([]string, 0, len(gets))
	for _, g := range gets {
		if names, g.Done = append(names, g.Key.Name), g.Key.Name != "alone" && g.Key.Name != "slow"; g.Done {
			g.Result, _ = s.readByName(ctx, g.Get)
		}
	}
	s.groupsMu.Lock()
	s.groups = append(s.groups, names)
	s.groupsMu.Unlock()
	slices.Reverse(gets)
	report(gets[:len(gets)/2])
	report(gets[len(gets)/2:])
}

func (s *namedValues) takeGroups() (groups [][]string) {
	s.groupsMu.Lock()
	defer s.groupsMu.Unlock()
	groups, s.groups = s.groups, nil
	slices.SortFunc(groups, slices.Compare)
	return groups
}

func TestCallsGetTheResponsesOfOrdinaryRequests(t *testing.T) {
	n, _ := startNamedValues(t, withTLS)
	requests := []string{
		formatRequest("GET", "/kv/b/k"), formatRequest("HEAD", "/kv/b/k"), formatRequest("GET", "/kv/b/alone"),
		formatRequest("GET", "/kv/b/missing"), formatRequest("GET", "/kv/b/siblings"), formatRequest("GET", "/kv/b/k?r=lots"),
		formatRequest("GET", "/kv/b/siblings", "Accept: application/json"), formatRequest("HEAD", "/kv/b/siblings", "Accept: application/json"),
		formatRequest("GET", "/kv/b/k", "If-None-Match: *"), formatRequest("GET", "/kv/b/k", "Prefer: handling=strict"),
		formatRequest("GET", "/kv/b/size60000"), formatRequest("GET", "/counter/b/c"), formatRequest("GET", "/set/b/s"),
		formatPut("/kv/b/k", "milk", "X-Starling-Write-Id: "+testID), formatPut("/kv/b/k", strings.Repeat("v", 60000)),
		formatRequest("DELETE", "/kv/b/k"), formatRequest("PATCH", "/kv/b/k"), formatRequest("GET", "/nothing"),
	}
	describe := func(a response) string {
		for _, name := range []string{"Date", "Content-Length"} {
			a.Header.Del(name)
		}
		text := fmt.Sprint(a.status, a.Header, a.body)
		if _, boundary, ok := strings.Cut(a.Header.Get("Content-Type"), "boundary="); ok {
			return strings.ReplaceAll(text, boundary, "")
		}
		return text
	}
	for _, w := range []*rawClient{n.dial(), dialTLS(t, n.data)} {
		want := make([]string, 0, len(requests))
		for _, r := range requests {
			w.send(r)
			method, _, _ := strings.Cut(r, " ")
			want = append(want, describe(w.readResponse(method)))
		}
		for i, a := range w.greet().callAll(requests...) {
			if a.Response == nil || describe(a) != want[i] {
				t.Errorf("%.40q: got %.400v, want %.400s", requests[i], a, want[i])
			}
		}
		_ = w.Close()
	}
}

func TestConcurrentCallsGetTheirOwnResponses(t *testing.T) {
	n, store := startNamedValues(t)
	var clients sync.WaitGroup
	for client := range 4 {
		c := n.dial().greet()
		clients.Go(func() {
			defer c.Close()
			for round := range 10 {
				requests := make([]string, 0, 300)
				for i := range 300 {
					requests = append(requests, formatRequest("GET", fmt.Sprintf("/kv/b/%d-%d-%d", client, round, i)))
				}
				for i, a := range c.callAll(requests...) {
					if want := fmt.Sprintf("%d-%d-%d", client, round, i); a.body != want {
						t.Errorf("the read of %s got %d %q", want, a.status, a.body)
					}
				}
			}
		})
	}
	clients.Wait()
	if groups := len(store.takeGroups()); groups > 12000/16 {
		t.Errorf("12000 reads were served in %d groups", groups)
	}
}

func TestSlowCallDelaysNoOther(t *testing.T) {
	n, store := startNamedValues(t)
	c := n.dial().greet()
	defer c.Close()
	c.start(formatRequest("GET", "/kv/b/slow"), formatPut("/kv/b/slow", "v"), formatRequest("GET", "/kv/b/k"))
	c.expectFrame(3, 200)
	c.expectStatuses([]string{formatPut("/kv/b/k", "v"), formatRequest("GET", "/counter/b/c")}, 204, 200)
	close(store.release)
	first, _ := c.readFrame()
	if second, _ := c.readFrame(); first+second != 3 {
		t.Errorf("the slow calls ended as %d and %d", first, second)
	}
}

func TestDeclinedCalls(t *testing.T) {
	n, _ := startNamedValues(t)
	c := n.dial().greet()
	defer c.Close()
	c.expectStatuses([]string{
		formatRequest("GET", "/kv/b"), formatRequest("GET", "/watch/b/k"), formatRequest("GET", "/cluster"), formatVerbatim("GET", "/livez"),
		formatRequest("POST", "/batch", "Content-Length: 2") + "{}", formatRequest("GET", "/kv/b/size70000"),
		formatRequest("GET", "/kv/b/size65536"), formatRequest("GET", "/kv/b/large-siblings", "Accept: application/json"),
		formatRequest("HEAD", "/kv/b/size70000"),
	}, 0, 0, 0, 0, 0, 0, 0, 0, 200)

	fields := make([]string, 0, 1000)
	for i := range 1000 {
		fields = append(fields, fmt.Sprintf(`"%d%s":1`, i, strings.Repeat("\u2028", 10)))
	}
	increment := func(fields []string) string {
		body := `{"add":{` + strings.Join(fields, ",") + "}}"
		return formatRequest("POST", "/hash/b/h", fmt.Sprint("Content-Length: ", len(body))) + body
	}
	if got := c.callAll(increment(fields), increment(fields[:1])); got[0].status != 0 || !strings.Contains(got[1].body, `"added":1`) {
		t.Errorf("an increment with a large response got status %d, and the next one %s", got[0].status, got[1].body)
	}
}

// The connection must be new, because a call still counts for a moment after its response has been written.
func TestOpenCallsOfAConnectionAreLimited(t *testing.T) {
	n, store := startNamedValues(t)
	c := n.dial().greet()
	defer c.Close()
	first := c.start(slices.Repeat([]string{formatPut("/kv/b/slow", "v")}, 1025)...)
	c.expectFrame(first+1024, 0)
	close(store.release)
	for range 1024 {
		if number, a := c.readFrame(); a.status != 204 && a.status != 503 {
			t.Fatalf("call %d: status %d", number, a.status)
		}
	}
}

func TestOpenCallsAreLimitedLikeConnections(t *testing.T) {
	n, store := startNamedValues(t, withLimits(httpd.Limits{Connections: 4}))
	a, b := n.dial().greet(), n.dial().greet()
	defer a.Close()
	defer b.Close()
	a.start(slices.Repeat([]string{formatPut("/kv/b/slow", "v")}, 5)...)
	a.expectFrame(5, 0)
	b.expectStatuses([]string{formatRequest("GET", "/kv/b/k")}, 0)
	close(store.release)
}

func TestMalformedCallsFailAlone(t *testing.T) {
	n, store := startNamedValues(t)
	c, get := n.dial().greet(), formatRequest("GET", "/kv/b/k")
	defer c.Close()
	c.expectStatuses([]string{
		get + get, get[:len(get)-2], "x", greeting, formatRequest("PUT", "/kv/b/k", "Content-Length: 5") + "four",
		formatRequest("PUT", "/kv/b/k", "Transfer-Encoding: chunked") + "0\r\n\r\n", formatPut("/kv/b/panic", "v"), get,
	}, 400, 400, 400, 400, 400, 400, 500, 200)
	c.expectStatuses([]string{formatRequest("GET", "/kv/b/panic"), get}, 500, 500) // the group fails, but not the connection
	c.expectStatuses([]string{get}, 200)
	if log := store.requestLog(); !slices.Equal(log, []string{`put b/panic="v"`}) {
		t.Errorf("the store received %v", log)
	}

	for _, frame := range []string{formatFrame(0, get), formatFrame(1, ""), "\x00\x01\x00\x01\x00\x00\x00\x01"} {
		w := n.dial()
		w.greet().send(frame)
		w.expectClosed()
	}
	admin := dial(t, n.admin)
	if admin.send(greeting); admin.readResponse("GET").status != 400 {
		t.Error("the admin port has accepted the greeting")
	}
	_ = admin.Close()
}

func TestEachCallIsAuthorized(t *testing.T) {
	table := new(fakeAccess)
	n, store := startNamedValues(t, withAccess(table))
	table.requireTokens()
	ann, annToken, err := table.createToken(access.Grant{Role: access.Write})
	if err != nil {
		t.Fatal(err)
	}
	ann, bob := "Authorization: Bearer "+ann, "Authorization: Bearer "+tokenText(0)
	requests := []string{
		formatRequest("GET", "/kv/b/ann1", ann), formatRequest("GET", "/kv/b/nobody"), formatRequest("GET", "/kv/b/bob", bob),
		formatRequest("GET", "/kv/b/ann2", ann), formatPut("/kv/b/ann", "v", ann), formatPut("/kv/b/bob", "v", bob),
		formatPut("/kv/b/nobody", "v"),
	}
	c := n.dial().greet()
	defer c.Close()
	c.expectStatuses(requests, 200, 401, 200, 200, 204, 403, 401)
	if got := fmt.Sprint(store.takeGroups()); got != "[[ann1 ann2] [bob]]" {
		t.Errorf("the groups were %s, want one for each user with access", got)
	}
	if _, err := table.Revoke(t.Context(), annToken.Name); err != nil {
		t.Fatal(err)
	}
	c.expectStatuses(requests, 401, 401, 200, 401, 401, 403, 401)
	if got := fmt.Sprint(store.takeGroups(), store.requestLog()); got != `[[bob]] [put b/ann="v"]` {
		t.Errorf("after the revocation, the store has seen %s", got)
	}
}

func TestCallsFromOtherMachinesNeedHTTPS(t *testing.T) {
	n, _ := startNamedValues(t)
	near, far := net.Pipe()
	n.server.ServeConn(remoteConn{far}, httpd.DataPort, false)
	c := (&rawClient{Conn: near, t: t, in: bufio.NewReader(near)}).greet()
	defer c.Close()
	c.expectStatuses([]string{formatRequest("GET", "/kv/b/k", adminHeader)}, 403)
}

func TestGroupNeedsAdmission(t *testing.T) {
	n, store := startNamedValues(t, withLimits(httpd.Limits{Requests: 1}), func(o *Options) { o.Timeout = 20 * time.Millisecond })
	if _, err := n.server.Enter(0, 0); err != nil {
		t.Fatal(err)
	}
	c := n.dial().greet()
	defer c.Close()
	for _, a := range c.callAll(formatRequest("GET", "/kv/b/1"), formatRequest("GET", "/kv/b/2")) {
		if a.status != 503 || a.decodeError(t).Code != kv.CodeOverloaded {
			t.Errorf("%d %s", a.status, a.body)
		}
	}
	n.server.Leave(0)
	if groups := store.takeGroups(); groups != nil {
		t.Errorf("%v were read without admission", groups)
	}
}

func TestCloseDrainsCalls(t *testing.T) {
	n, store := startNamedValues(t)
	c := n.dial().greet()
	c.start(formatPut("/kv/b/slow", "first"), formatRequest("GET", "/kv/b/k"))
	c.expectFrame(2, 200)
	closed := make(chan error)
	go func() { closed <- n.Close(context.Background()) }()
	c.expectFrame(0, 0)
	c.expectStatuses([]string{formatPut("/kv/b/k", "late")}, 0)
	close(store.release)
	c.expectFrame(1, 204)
	c.expectClosed() // although the client has not closed its side
	if err, log := <-closed, store.requestLog(); err != nil || !slices.Equal(log, []string{`put b/slow="first"`}) {
		t.Errorf("%v; the store received %v", err, log)
	}
}

func TestIdleSharedConnectionIsClosed(t *testing.T) {
	n, store := startNamedValues(t, withLimits(httpd.Limits{IdleTimeout: 200 * time.Millisecond}))
	c := n.dial().greet()
	c.start(formatRequest("GET", "/kv/b/slow"))
	c.expectFrame(0, 0)
	close(store.release)
	c.expectFrame(1, 200)
	_ = c.Close()
}

func TestUnfinishedFrameEndsTheConnection(t *testing.T) {
	n, _ := startNamedValues(t, withLimits(httpd.Limits{Grace: 50 * time.Millisecond, MinRate: 100 << 20}))
	c := n.dial().greet()
	c.send(formatFrame(1, formatPut("/kv/b/k", strings.Repeat("v", 30000)))[:20000])
	c.expectFrame(1, 0)
	c.expectClosed()
}

// The client sends requests for large values as fast as it can, and reads no response.
func TestSharedConnectionWithoutReaderIsBounded(t *testing.T) {
	n, _ := startNamedValues(t, withLimits(httpd.Limits{Grace: 300 * time.Millisecond, MinRate: 100 << 20}))
	c, most := n.dial().greet(), int64(0)
	frames := strings.Repeat(formatFrame(1, formatRequest("GET", "/kv/b/size60000")), 100)
	var isClosed atomic.Bool
	go func() { // the memory peaks while a write waits
		defer isClosed.Store(true)
		for err := error(nil); err == nil; {
			_, err = io.WriteString(c, frames)
		}
	}()
	for ; !isClosed.Load(); runtime.Gosched() {
		most = max(most, n.server.Usage().HeldBytes)
	}
	if limit := int64(n.server.Limits().HeldBytes); most == 0 || most > limit+limit/8 {
		t.Errorf("the responses held %d bytes, and the limit is %d", most, limit)
	}
}
