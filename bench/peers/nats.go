package peers

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/bench"
)

const (
	natsBucket = "bench"
	natsStream = "KV_" + natsBucket
	natsKey    = "$KV." + natsBucket + "."

	maxReply = 64 << 20 // the largest accepted reply, in bytes
)

var errReply = errors.New("malformed reply")

// NATS returns three NATS servers with a JetStream key-value bucket of three replicas. Like the official
// clients, it uses direct reads, which any replica may serve. If the argument always is true, every write is
// synced, which needs version 2.10 or newer.
func NATS(ctx context.Context, at Location, always bool) bench.System {
	program, version, missing := findProgram(ctx, "nats-server", "--version", "nats-server", "nats-server")
	name, setting := "nats", "JetStream key-value bucket, R3, synced every 2 minutes, direct reads of any replica"
	if always {
		name, setting = "nats always", "JetStream key-value bucket, R3, sync_interval always, direct reads of any replica"
		if missing == "" && natsBefore(version, [2]int{2, 10}) {
			missing = version + " cannot sync every write: install 2.10 or newer, which Debian bookworm does not have"
		}
	}
	return bench.System{
		Name: name, Version: version, Setting: setting, Missing: missing,
		Variants: []bench.Variant{{Name: name, Sync: always}},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			at := at.forStore(store)
			c, err := startCluster(nodes, func(i int) (*process, error) { return startNATS(ctx, program, at, i, always) })
			if err != nil {
				return nil, err
			}
			c.dial = func(ctx context.Context, i int) (bench.Conn, error) { return dialNATS(ctx, at.address(i%nodes)) }
			return c.awaitReady(ctx, func(ctx context.Context) error { return natsReady(ctx, at.address(0)) })
		},
	}
}

// natsBefore reports whether a version string such as "nats-server: v2.9.10" is older than the given major
// and minor version.
func natsBefore(version string, than [2]int) bool {
	var v [2]int
	at := strings.LastIndexByte(version, 'v')
	_, err := fmt.Sscanf(version[at+1:], "%d.%d", &v[0], &v[1])
	return err == nil && slices.Compare(v[:], than[:]) < 0
}

func startNATS(ctx context.Context, program string, at Location, i int, always bool) (*process, error) {
	name := fmt.Sprintf("s%d", i+1)
	routes := make([]string, 0, nodes)
	for j := range nodes {
		routes = append(routes, "nats://"+at.address(nodes+j))
	}
	sync := ""
	if always {
		sync = "sync_interval: always"
	}
	config := fmt.Sprintf(`server_name: %s
listen: %q
jetstream { store_dir: %q, max_file_store: 64GB, %s }
cluster { name: bench, listen: %q, routes: [%s] }
`, name, at.address(i), filepath.Join(at.Dir, name), sync, at.address(nodes+i), strings.Join(routes, ", "))
	if err := os.MkdirAll(at.Dir, 0o700); err != nil {
		return nil, err
	}
	path := filepath.Join(at.Dir, name+".conf")
	if err := os.WriteFile(path, []byte(config), 0o600); err != nil {
		return nil, err
	}
	return startProcess(ctx, at.Dir, name, program, "--config", path)
}

// natsReady creates the bucket if necessary, and returns nil if it has a leader and all replicas are current.
func natsReady(ctx context.Context, addr string) error {
	c, err := dialNATS(ctx, addr)
	if err != nil {
		return err
	}
	defer c.Close() //nolint:errcheck // used only for this check
	if err := c.conn.SetDeadline(time.Now().Add(3 * time.Second)); err != nil {
		return err
	}
	create := `{"name":"` + natsStream + `","subjects":["` + natsKey + `>"],"num_replicas":3,"storage":"file",` +
		`"max_msgs_per_subject":1,"discard":"new","allow_direct":true,"allow_rollup_hdrs":true,"deny_delete":true}`
	if _, _, err := c.sendRequest("$JS.API.STREAM.CREATE."+natsStream, nil, []byte(create)); err != nil {
		return err
	}
	body, _, err := c.sendRequest("$JS.API.STREAM.INFO."+natsStream, nil, nil)
	if err != nil {
		return err
	}
	var info struct {
		Cluster struct {
			Leader   string `json:"leader"`
			Replicas []struct {
				Current bool `json:"current"`
			} `json:"replicas"`
		} `json:"cluster"`
	}
	if err := json.Unmarshal(body, &info); err != nil {
		return err
	}
	for _, r := range info.Cluster.Replicas {
		if !r.Current {
			return errors.New("a replica is behind")
		}
	}
	if info.Cluster.Leader == "" || len(info.Cluster.Replicas) != nodes-1 {
		return errors.New("the bucket has no leader yet")
	}
	return nil
}

// natsConn is a minimal client for the NATS text protocol, with one request in flight at a time.
type natsConn struct {
	conn     net.Conn
	in       *bufio.Reader
	inbox    string // subject on which replies arrive
	out      []byte
	body     []byte
	deadline time.Time
}

func dialNATS(ctx context.Context, addr string) (*natsConn, error) {
	conn, err := (&net.Dialer{Timeout: callTimeout}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	c := &natsConn{conn: conn, in: bufio.NewReaderSize(conn, 16<<10), inbox: "_INBOX." + rand.Text()}
	const hello = `CONNECT {"verbose":false,"pedantic":false,"headers":true,"no_responders":true,"protocol":1}` + "\r\n"
	if _, err := io.WriteString(conn, hello+"SUB "+c.inbox+" 1\r\n"); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return c, nil
}

func (c *natsConn) Close() error { return c.conn.Close() }

func (c *natsConn) Get(key []byte) (bench.Reply, error) {
	if err := c.extendDeadline(); err != nil {
		return bench.Reply{}, err
	}
	_, status, err := c.sendRequest("$JS.API.DIRECT.GET."+natsStream+"."+natsKey, key, nil)
	switch {
	case err != nil:
		return bench.Reply{}, err
	case status == "404":
		return bench.Reply{}, nil
	case status != "":
		return bench.Reply{}, &bench.StatusError{Status: status}
	}
	return bench.Reply{Found: true}, nil
}

func (c *natsConn) Put(key, value, _ []byte) (bench.Reply, error) {
	if err := c.extendDeadline(); err != nil {
		return bench.Reply{}, err
	}
	body, status, err := c.sendRequest(natsKey, key, value)
	switch {
	case err != nil:
		return bench.Reply{}, err
	case status != "":
		return bench.Reply{}, &bench.StatusError{Status: status}
	case bytes.Contains(body, []byte(`"error"`)):
		return bench.Reply{}, &bench.StatusError{Status: string(body)}
	}
	return bench.Reply{Found: true}, nil
}

// extendDeadline moves the connection's deadline forward only occasionally, so that a call gets between one
// and two times callTimeout.
func (c *natsConn) extendDeadline() error {
	now := time.Now()
	if c.deadline.Sub(now) > callTimeout {
		return nil
	}
	c.deadline = now.Add(2 * callTimeout)
	return c.conn.SetDeadline(c.deadline)
}

// sendRequest publishes payload to the NATS subject formed by appending rest to subject. It returns the reply
// and the status in its header, if any.
func (c *natsConn) sendRequest(subject string, rest, payload []byte) (body []byte, status string, err error) {
	c.out = append(append(append(c.out[:0], "PUB "...), subject...), rest...)
	c.out = append(append(append(c.out, ' '), c.inbox...), ' ')
	c.out = append(strconv.AppendInt(c.out, int64(len(payload)), 10), "\r\n"...)
	c.out = append(append(c.out, payload...), "\r\n"...)
	if _, err := c.conn.Write(c.out); err != nil {
		return nil, "", err
	}
	for {
		line, err := c.in.ReadSlice('\n')
		if err != nil {
			return nil, "", err
		}
		switch word, rest, _ := bytes.Cut(bytes.TrimSpace(line), []byte(" ")); string(word) {
		case "MSG":
			return c.readMessage(bytes.Fields(rest), false)
		case "HMSG":
			return c.readMessage(bytes.Fields(rest), true)
		case "PING":
			if _, err := io.WriteString(c.conn, "PONG\r\n"); err != nil {
				return nil, "", err
			}
		case "-ERR":
			return nil, "", fmt.Errorf("nats: %s", rest)
		default: // ignore other protocol lines, such as INFO, PONG and +OK
		}
	}
}

// readMessage reads the body of a NATS message, given the fields of its first line. The last field is the
// total length. If the message has a header, the field before it is the header's length.
func (c *natsConn) readMessage(fields [][]byte, hasHeader bool) (body []byte, status string, err error) {
	if len(fields) < 3 {
		return nil, "", errReply
	}
	total, err := strconv.Atoi(string(fields[len(fields)-1]))
	if err != nil || total < 0 || total > maxReply {
		return nil, "", errReply
	}
	header := 0
	if hasHeader {
		if header, err = strconv.Atoi(string(fields[len(fields)-2])); err != nil || header < 0 || header > total {
			return nil, "", errReply
		}
	}
	if cap(c.body) < total+2 {
		c.body = make([]byte, total+2)
	}
	if _, err := io.ReadFull(c.in, c.body[:total+2]); err != nil {
		return nil, "", err
	}
	line, _, _ := bytes.Cut(c.body[:header], []byte("\r\n"))
	word, _, _ := bytes.Cut(bytes.TrimPrefix(line, []byte("NATS/1.0 ")), []byte(" "))
	if status = string(word); strings.HasPrefix(status, "NATS/") {
		status = "" // a header without a status
	}
	return c.body[header:total], status, nil
}
