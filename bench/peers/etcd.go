package peers

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// etcdQuota is etcd's storage limit, enough for a few million revisions.
const etcdQuota int64 = 8 << 30

// Etcd returns a three-node etcd cluster with linearizable reads, in which a majority syncs every write.
//
// If unsafe is set, etcd runs with --unsafe-no-fsync and does not sync. Some etcd versions lack that flag.
// They store their data in the directory given as the last argument, which must be on an in-memory file
// system.
func Etcd(ctx context.Context, at Location, unsafe bool, memory string) bench.System {
	program, version, missing := FindEtcd(ctx)
	name, setting := "etcd", "3 nodes, linearizable reads, every write synced by a majority"
	var flags []string
	if unsafe && missing == "" {
		name, setting = "etcd no fsync", "3 nodes, linearizable reads, --unsafe-no-fsync"
		flags = []string{"--unsafe-no-fsync"}
		help, _ := exec.CommandContext(ctx, program, "--help").CombinedOutput() //nolint:gosec // a store that the operator installed
		if !bytes.Contains(help, []byte(flags[0])) {
			setting = "3 nodes, linearizable reads, data in memory: this version has no --unsafe-no-fsync"
			flags, at.Dir = nil, memory
			if memory == "" {
				missing = "this version has no --unsafe-no-fsync, and there is no in-memory file system"
			}
		}
	}
	return bench.System{
		Name: name, Version: version, Setting: setting, Missing: missing,
		Variants: []bench.Variant{{Name: name, Sync: !unsafe}},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			at := at.forStore(store)
			return StartEtcd(ctx, program, at, slices.Repeat([]string{at.Dir}, nodes), flags...)
		},
	}
}

// FindEtcd returns the path and the version of etcd. If it is unavailable, the third result says why, and how
// to install it.
func FindEtcd(ctx context.Context) (program, version, missing string) {
	return findProgram(ctx, "etcd", "--version", "etcd Version", "etcd-server")
}

// EtcdCluster is a running etcd cluster. It implements [bench.Instance].
type EtcdCluster struct {
	*cluster

	at Location
}

// StartEtcd starts up to five nodes, and waits until they are healthy. Node i keeps its data below dirs[i].
func StartEtcd(ctx context.Context, program string, at Location, dirs []string, flags ...string) (*EtcdCluster, error) {
	if err := at.checkPorts(ctx, 2*len(dirs)); err != nil { // otherwise, another etcd on these ports would get the load
		return nil, err
	}
	c, err := startCluster(len(dirs), func(i int) (*process, error) { return startEtcdNode(ctx, program, at, dirs, i, flags) })
	if err != nil {
		return nil, err
	}
	e := &EtcdCluster{c, at}
	c.dial = func(_ context.Context, i int) (bench.Conn, error) { return dialEtcd(at.address(i % len(dirs))), nil }
	c.fill = func(_ context.Context, i int) (bench.Conn, error) {
		return &etcdBatch{etcdConn: dialEtcd(at.address(i % len(dirs)))}, nil
	}
	if _, err := c.awaitReady(ctx, e.checkHealth); err != nil {
		return nil, err
	}
	return e, nil
}

// DialShared returns a function that spreads connections over the first n nodes. Those to the same node share
// an HTTP/2 connection, as the requests of etcd's own client do. It lasts until the node exits.
func (e *EtcdCluster) DialShared(n int) bench.Dial {
	shared := make([]*etcdConn, n)
	for i := range shared {
		shared[i] = dialEtcd(e.at.address(i))
	}
	return func(_ context.Context, i int) (bench.Conn, error) {
		return &etcdConn{transport: shared[i%n].transport, base: shared[i%n].base, isShared: true}, nil
	}
}

// DialBalanced returns a function whose connections follow the policy of etcd's Go client, clientv3, when it is given all nodes. They
// send each request to the next node in turn, and leave out a node once its connection has failed.
//
// Unlike clientv3, they also repeat a write at the next node if its connection fails, which favors etcd.
func (e *EtcdCluster) DialBalanced() bench.Dial {
	b := &etcdBalancer{isDown: make([]atomic.Bool, len(e.processes))}
	dial := e.DialShared(len(e.processes))
	return func(ctx context.Context, _ int) (bench.Conn, error) {
		c := balancedConn{balancer: b}
		for i := range e.processes {
			node, err := dial(ctx, i)
			if err != nil {
				return nil, err
			}
			c.nodes = append(c.nodes, node)
		}
		return c, nil
	}
}

// etcdBalancer is the state that all connections of [EtcdCluster.DialBalanced] share.
type etcdBalancer struct {
	turn   atomic.Uint32
	isDown []atomic.Bool
}

// balancedConn implements [bench.Conn].
type balancedConn struct {
	balancer *etcdBalancer
	nodes    []bench.Conn
}

func (c balancedConn) Get(key []byte) (bench.Reply, error) {
	return c.sendInTurn(func(node bench.Conn) (bench.Reply, error) { return node.Get(key) })
}

func (c balancedConn) Put(key, value, token []byte) (bench.Reply, error) {
	return c.sendInTurn(func(node bench.Conn) (bench.Reply, error) { return node.Put(key, value, token) })
}

func (balancedConn) Close() error { return nil }

func (c balancedConn) sendInTurn(send func(bench.Conn) (bench.Reply, error)) (reply bench.Reply, err error) {
	err = errors.New("etcd: all nodes are down")
	first := int(c.balancer.turn.Add(1))
	for step := range c.nodes {
		i := (first + step) % len(c.nodes)
		if c.balancer.isDown[i].Load() {
			continue
		}
		reply, err = send(c.nodes[i])
		if _, hasStatus := errors.AsType[*bench.StatusError](err); err == nil || hasStatus || errors.Is(err, context.DeadlineExceeded) {
			break
		}
		c.balancer.isDown[i].Store(true)
	}
	return reply, err
}

// Kill ends all nodes with SIGKILL and waits for them. It is faster than Stop, in which each leader first
// hands over to another node.
func (e *EtcdCluster) Kill() {
	for _, p := range e.processes {
		_ = p.cmd.Process.Kill() // the process may have exited already
		<-p.done
	}
}

// MoveLeader makes node i the leader, and returns once that node confirms it.
func (e *EtcdCluster) MoveLeader(ctx context.Context, i int) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for {
		var status struct {
			Header struct {
				Member string `json:"member_id"`
			} `json:"header"`
			Leader string `json:"leader"`
		}
		err := e.postJSON(ctx, i, "status", "{}", &status)
		if err == nil && status.Leader == status.Header.Member {
			return nil
		}
		for other := range e.processes { // only the leader accepts the request, and the next round checks the result
			_ = e.postJSON(ctx, other, "transfer-leadership", fmt.Sprintf(`{"targetID":%q}`, status.Header.Member), new(any))
		}
		if expired := deadline.Sleep(ctx, pollInterval); expired != nil {
			return fmt.Errorf("etcd's node %d did not become the leader: %w", i+1, errors.Join(err, expired))
		}
	}
}

// postJSON calls a method of the maintenance API on node i, through etcd's JSON gateway.
func (e *EtcdCluster) postJSON(ctx context.Context, i int, method, body string, into any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+e.at.address(i)+"/v3/maintenance/"+method, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close() //nolint:errcheck // only read from
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: status %s", req.URL, resp.Status)
	}
	return json.NewDecoder(resp.Body).Decode(into)
}

func startEtcdNode(ctx context.Context, program string, at Location, dirs []string, i int, flags []string) (*process, error) {
	name := fmt.Sprintf("e%d", i+1)
	all := make([]string, 0, len(dirs))
	for j := range dirs {
		all = append(all, fmt.Sprintf("e%d=http://%s", j+1, at.address(len(dirs)+j)))
	}
	client, peer := "http://"+at.address(i), "http://"+at.address(len(dirs)+i)
	args := append([]string{
		"--name=" + name, "--data-dir=" + filepath.Join(dirs[i], name), "--log-level=warn",
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
		"--initial-cluster=" + strings.Join(all, ","), "--initial-cluster-token=bench", "--initial-cluster-state=new",
		fmt.Sprintf("--quota-backend-bytes=%d", etcdQuota),
	}, flags...)
	return startProcess(ctx, at.Dir, name, program, args...)
}

// checkHealth returns nil if every node reports that it is healthy.
func (e *EtcdCluster) checkHealth(ctx context.Context) error {
	for i := range e.processes {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+e.at.address(i)+"/health", http.NoBody)
		if err != nil {
			return err
		}
		resp, err := (&http.Client{Timeout: time.Second}).Do(req)
		if err != nil {
			return err
		}
		_ = resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("node %d is not healthy", i+1)
		}
	}
	return nil
}

// etcdConn is a minimal gRPC client.
type etcdConn struct {
	transport *http.Transport
	isShared  bool // other clients use the transport too
	base      string
	message   []byte
	response  bytes.Buffer
}

func dialEtcd(addr string) *etcdConn {
	var h2 http.Protocols
	h2.SetUnencryptedHTTP2(true)
	return &etcdConn{transport: &http.Transport{Protocols: &h2}, base: "http://" + addr + "/etcdserverpb.KV/"}
}

func (c *etcdConn) Close() error {
	if !c.isShared {
		c.transport.CloseIdleConnections()
	}
	return nil
}

// Field numbers from etcd's rpc.proto: the key of a RangeRequest or PutRequest, the value of a PutRequest,
// and the key-value pairs of a RangeResponse. typeBytes is the protobuf wire type of all three.
const (
	fieldKey   = 1
	fieldValue = 2
	fieldPairs = 2
	typeBytes  = 2
)

func (c *etcdConn) Get(key []byte) (bench.Reply, error) {
	c.message = appendField(c.message[:0], fieldKey, key)
	response, err := c.callMethod("Range")
	if err != nil {
		return bench.Reply{}, err
	}
	found, err := hasField(response, fieldPairs)
	return bench.Reply{Found: found}, err
}

func (c *etcdConn) Put(key, value, _ []byte) (bench.Reply, error) {
	c.message = appendField(appendField(c.message[:0], fieldKey, key), fieldValue, value)
	_, err := c.callMethod("Put")
	return bench.Reply{Found: true}, err
}

// etcdBatch groups the writes that fill the store into transactions, because there are millions of them and
// etcd accepts only about 5,000 single writes per second. The keys within one transaction must be distinct.
type etcdBatch struct {
	*etcdConn

	operations []byte
	count      int
}

// Field numbers of the success operations in a TxnRequest, and of the PutRequest in a RequestOp.
const (
	fieldSuccess = 2
	fieldPut     = 2
	maxBatchPuts = 100 // etcd allows at most 128 operations per transaction
)

// Put buffers a write, after flushing the batch if it is full. If Put returns an error, it has not buffered
// the write.
func (b *etcdBatch) Put(key, value, _ []byte) (bench.Reply, error) {
	if b.count == maxBatchPuts {
		if err := b.flush(); err != nil {
			return bench.Reply{}, err
		}
	}
	put := appendField(appendField(nil, fieldKey, key), fieldValue, value)
	b.operations = appendField(b.operations, fieldSuccess, appendField(nil, fieldPut, put))
	b.count++
	return bench.Reply{Found: true}, nil
}

func (b *etcdBatch) flush() error {
	b.message = append(b.message[:0], b.operations...)
	if _, err := b.callMethod("Txn"); err != nil {
		return err
	}
	b.operations, b.count = b.operations[:0], 0
	return nil
}

// Close flushes the remaining writes and closes the connection.
func (b *etcdBatch) Close() error { return errors.Join(b.flush(), b.etcdConn.Close()) }

const grpcHeaderSize = 5 // a compression flag and a four-byte length

// callMethod sends c.message to a gRPC method and returns the response message.
func (c *etcdConn) callMethod(method string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	body := binary.BigEndian.AppendUint32(make([]byte, 1, grpcHeaderSize+len(c.message)), uint32(len(c.message)))
	body = append(body, c.message...)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.base+method, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header["Content-Type"] = []string{"application/grpc"}
	req.Header["Te"] = []string{"trailers"}
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close() //nolint:errcheck // only read from
	c.response.Reset()
	if _, err := io.Copy(&c.response, resp.Body); err != nil {
		return nil, err
	}
	status := resp.Trailer.Get("Grpc-Status") + resp.Header.Get("Grpc-Status")
	if resp.StatusCode != http.StatusOK || status != "0" || c.response.Len() < grpcHeaderSize {
		return nil, &bench.StatusError{Status: fmt.Sprintf("gRPC status %q", status)}
	}
	return c.response.Bytes()[grpcHeaderSize:], nil
}

func appendField(dst []byte, number int, b []byte) []byte {
	dst = append(dst, byte(number<<3|typeBytes))
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}

var errProto = errors.New("etcd: malformed message")

// hasField reports whether a protobuf message has a length-delimited field with the given number.
func hasField(message []byte, number uint64) (bool, error) {
	for len(message) > 0 {
		tag, n := binary.Uvarint(message)
		if n <= 0 {
			return false, errProto
		}
		size, m := binary.Uvarint(message[n:])
		switch {
		case m <= 0:
			return false, errProto
		case tag == number<<3|typeBytes:
			return true, nil
		case tag&7 == typeBytes && size <= uint64(len(message)-n-m):
			message = message[n+m+int(size):]
		case tag&7 == 0: // skip a varint field; the variable size already holds its value
			message = message[n+m:]
		default:
			return false, errProto
		}
	}
	return false, nil
}
