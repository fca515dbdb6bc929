package peers

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/bench"
)

// The tests spell out the protocol's bytes, so that they do not depend on the client's own constants.
const (
	voidResult = "\x00\x00\x00\x01"
	noRows     = "\x00\x00\x00\x02" + "\x00\x00\x00\x04" + "\x00\x00\x00\x01" + "\x00\x00\x00\x00"
	oneRow     = "\x00\x00\x00\x02" + "\x00\x00\x00\x05" + "\x00\x00\x00\x01" + "\x00\x00\x00\x01" + "\x00\x00\x00\x01v"
)

// fakeCQLNode is the server's end of a connection.
type fakeCQLNode struct{ net.Conn }

// fakeCQLRequest is a request that a [fakeCQLNode] has received.
type fakeCQLRequest struct {
	stream []byte
	opcode byte
	body   string
}

func (n fakeCQLNode) respond(r fakeCQLRequest, flags, opcode byte, body string) {
	header := binary.BigEndian.AppendUint32([]byte{0x84, flags, r.stream[0], r.stream[1], opcode}, uint32(len(body)))
	_, _ = n.Write(append(header, body...))
}

// connectFakeCQL returns a connection to a node that completes the handshake, and passes all other requests to handle.
func connectFakeCQL(t *testing.T, handle func(fakeCQLNode, fakeCQLRequest)) *cqlConn {
	t.Helper()
	client, server := net.Pipe()
	node := fakeCQLNode{server}
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			header := make([]byte, 9)
			if _, err := io.ReadFull(node, header); err != nil || header[0] != 4 {
				return
			}
			body := make([]byte, binary.BigEndian.Uint32(header[5:]))
			_, _ = io.ReadFull(node, body)
			r := fakeCQLRequest{header[2:4], header[4], string(body)}
			if r.opcode == 0x01 && r.body == "\x00\x01\x00\x0bCQL_VERSION\x00\x053.0.0" {
				node.respond(r, 0, 0x02, "")
			} else {
				handle(node, r)
			}
		}
	})
	conn, err := startCQL(client)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		conn.close()
		serving.Wait()
	})
	return conn
}

func TestCassandraPreparesOnAllNodesAndWritesAtQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		executed := make(chan string, 1)
		session := make(cqlSession, 0, CassandraNodes)
		for range CassandraNodes {
			prepared := 0
			session = append(session, connectFakeCQL(t, func(n fakeCQLNode, r fakeCQLRequest) {
				result := voidResult
				switch r.opcode {
				case 0x09:
					prepared++
					result = "\x00\x00\x00\x04\x00\x06" + r.body[4:10] // the ID is the statement's first word
				case 0x0a:
					if prepared != 2 {
						t.Errorf("a node has prepared %d statements", prepared)
					}
					executed <- r.body
				}
				n.respond(r, 0, 0x08, result)
			}))
		}
		table, err := session.createTable("t")
		if err != nil {
			t.Fatal(err)
		}
		timestamp := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixMicro()))
		want := "\x00\x06INSERT" + "\x00\x04" + "\x23" + "\x00\x02" + "\x00\x00\x00\x01k" + "\x00\x00\x00\x02vv" + string(timestamp)
		for range 30 {
			if _, err := table.Put([]byte("k"), []byte("vv"), nil); err != nil {
				t.Fatal(err)
			}
			if got := <-executed; got != want {
				t.Fatalf("sent %q, want %q", got, want)
			}
		}
	})
}

func TestCassandraResponses(t *testing.T) {
	for name, tt := range map[string]struct {
		flags, opcode byte
		body          string
		found         bool
		err           string
	}{
		"a row":          {opcode: 0x08, body: oneRow, found: true},
		"no row":         {opcode: 0x08, body: noRows},
		"a warning":      {flags: 0x08, opcode: 0x08, body: "\x00\x01\x00\x04slow" + oneRow, found: true},
		"a timeout":      {body: "\x00\x00\x12\x00\x00\x04late", err: "read timeout"},
		"another error":  {body: "\x00\x00\x22\x00\x00\x08no table", err: "0x2200: no table"},
		"a short error":  {body: "\x00\x00\x12\x00\x00\x04la", err: "malformed"},
		"a short result": {opcode: 0x08, body: oneRow[:14], err: "malformed"},
		"not rows":       {opcode: 0x08, body: voidResult, err: "malformed"},
		"unknown opcode": {opcode: 0x03, body: oneRow, err: "malformed"},
	} {
		conn := connectFakeCQL(t, func(n fakeCQLNode, r fakeCQLRequest) { n.respond(r, tt.flags, tt.opcode, tt.body) })
		a, err := (&cqlTable{session: cqlSession{conn}}).Get([]byte("k"))
		if a.Found != tt.found || (err != nil) != (tt.err != "") || (err != nil && !strings.Contains(err.Error(), tt.err)) {
			t.Errorf("%s: %+v, %v", name, a, err)
		}
	}
}

// A response that arrives after its request has timed out must not be taken for that of a later request.
func TestCassandraIgnoresLateResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var first *fakeCQLRequest
		table := cqlTable{session: cqlSession{connectFakeCQL(t, func(n fakeCQLNode, r fakeCQLRequest) {
			if first == nil {
				first = &r
				return
			}
			n.respond(*first, 0, 0x08, noRows)
			n.respond(r, 0, 0x08, oneRow)
		})}}
		began := time.Now()
		if _, err := table.Get(nil); !errors.Is(err, errCQLTimeout) || time.Since(began) != callTimeout {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		if a, err := table.Get(nil); err != nil || !a.Found {
			t.Errorf("%+v, %v", a, err)
		}
	})
}

func TestCassandraFailsOver(t *testing.T) {
	session := cqlSession{
		connectFakeCQL(t, func(n fakeCQLNode, _ fakeCQLRequest) { n.Close() }),
		connectFakeCQL(t, func(n fakeCQLNode, r fakeCQLRequest) { n.respond(r, 0, 0, "\x00\x00\x10\x01\x00\x00") }),
		connectFakeCQL(t, func(n fakeCQLNode, r fakeCQLRequest) { n.respond(r, 0, 0x08, voidResult) }),
	}
	for range 100 {
		if _, err := (&cqlTable{session: session}).Put(nil, nil, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := session.checkConnections(); err == nil || !strings.Contains(err.Error(), "node 1") {
		t.Errorf("the lost node was reported as: %v", err)
	}
	_, err := (&cqlTable{session: session[:2]}).Put(nil, nil, nil)
	if status, ok := errors.AsType[*bench.StatusError](err); !ok || status.Status != "overloaded" {
		t.Errorf("without the healthy node: %v", err)
	}
}

// Once a silent node has a request in flight, it loses every comparison with an idle node.
func TestCassandraAvoidsSilentNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stuck := 0
		respond := func(n fakeCQLNode, r fakeCQLRequest) { n.respond(r, 0, 0x08, oneRow) }
		table := cqlTable{session: cqlSession{
			connectFakeCQL(t, func(fakeCQLNode, fakeCQLRequest) { stuck++ }), connectFakeCQL(t, respond), connectFakeCQL(t, respond),
		}}
		for range 100 {
			_, _ = table.Get(nil)
		}
		if synctest.Wait(); stuck != 1 {
			t.Errorf("the silent node got %d requests", stuck)
		}
	})
}

func TestOrderReplicas(t *testing.T) {
	now := time.Unix(1000, 0)
	active := func(inFlight int) replicaLoad { return replicaLoad{nil, inFlight, now.Add(-200 * time.Millisecond)} }
	silent := func(inFlight int) replicaLoad { return replicaLoad{nil, inFlight, now.Add(-201 * time.Millisecond)} }
	for name, tt := range map[string]struct {
		replicas []replicaLoad
		first    int // requests in flight on the replica that must come first
	}{
		"the better of the first two": {[]replicaLoad{active(3), active(2), active(1)}, 2},
		"a slow one is avoided":       {[]replicaLoad{silent(10), active(30), active(20)}, 20},
		"silent but not busy":         {[]replicaLoad{silent(9), active(30), active(20)}, 9},
		"busy but responding":         {[]replicaLoad{active(10), active(30), active(20)}, 10},
		"most are slow":               {[]replicaLoad{silent(10), active(30), silent(20)}, 10},
		"only two are up":             {[]replicaLoad{silent(10), active(1)}, 10},
	} {
		if got := orderReplicas(tt.replicas, now); got[0].inFlight != tt.first || len(got) != len(tt.replicas) {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestFindCassandra(t *testing.T) {
	defer func(dir string) { jvmDir = dir }(jvmDir)
	formatJava := func(version string) string { return "#!/bin/sh\necho 'openjdk version \"" + version + "\"' >&2\n" }
	for name, tt := range map[string]struct{ jar, java, packagedJava, want string }{
		"from Maven":      {"lib/cassandra-all-5.0.9.jar", "17.0.15", "17.0.1", "Cassandra 5.0.9 on Java 17.0.15"},
		"a release":       {"lib/apache-cassandra-5.0.2.jar", "17", "", "Cassandra 5.0.2 on Java 17"},
		"a package":       {"apache-cassandra-5.0.2.jar", "17", "", "Cassandra 5.0.2 on Java 17"},
		"an old release":  {"lib/apache-cassandra-4.1.9.jar", "17", "", "make cassandra"},
		"only Java 25":    {"lib/cassandra-all-5.0.9.jar", "25.0.1", "", "set JAVA_HOME"},
		"Java 25, and 17": {"lib/cassandra-all-5.0.9.jar", "25.0.1", "17.0.1", "Cassandra 5.0.9 on Java 17.0.1"},
	} {
		home := t.TempDir()
		jvmDir = home
		t.Setenv("PATH", home)
		t.Setenv("JAVA_HOME", home)
		t.Setenv("CASSANDRA_HOME", home)
		for path, text := range map[string]string{
			tt.jar: "", "lib/jamm-0.4.0.jar": "", "bin/java": formatJava(tt.java), "java-17-openjdk/bin/java": formatJava(tt.packagedJava),
		} {
			path = filepath.Join(home, path)
			if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o700)); err != nil {
				t.Fatal(err)
			}
		}
		if got := FindCassandra(t.Context(), "", 512); got.Version != tt.want && !strings.Contains(got.Missing, tt.want) {
			t.Errorf("%s: %+v", name, got)
		}
	}
}
