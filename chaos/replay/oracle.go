package replay

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// Oracle computes the effects and replies of commands on a real Redis server. It is not safe for concurrent use.
type Oracle struct {
	socket net.Conn
	conn   linear.Conn
}

// NewOracle takes a connection to Redis 7 or later, with the DEBUG command enabled. The oracle erases that server's data.
func NewOracle(socket net.Conn) *Oracle { return &Oracle{socket, linear.NewConn(socket)} }

// value is the state of one key. The zero value is a missing key.
type value struct {
	dump   string // for RESTORE; equal contents can have different dumps
	digest string // identifies the contents, except for a stream's metadata
	stream string // identifies a stream's metadata and consumer groups
	ttl    int    // the number of the key's TTL
}

// identifyValues returns a string that is equal for equal states.
func identifyValues(values []value) string {
	var b strings.Builder
	for _, v := range values {
		fmt.Fprintln(&b, v.digest, v.stream, v.ttl)
	}
	return b.String()
}

// execute sets the keys to the given values, and runs the commands. It uses a transaction, in which no command blocks.
func (o *Oracle) execute(keys []string, before []value, commands [][]string) (after []value, replies []linear.Reply, err error) {
	batch := [][]string{{"FLUSHDB"}}
	for i, v := range before {
		if v.dump != "" {
			batch = append(batch, []string{"RESTORE", keys[i], strconv.FormatInt(int64(v.ttl)*ttlUnit.Milliseconds(), 10), v.dump})
		}
	}
	batch = append(batch, wrapInTransaction(commands)...)
	exec := len(batch) - 1
	for _, key := range keys {
		batch = append(batch, []string{"DUMP", key}, []string{"DEBUG", "DIGEST-VALUE", key},
			[]string{"XINFO", "STREAM", key, "FULL", "COUNT", "0"}, []string{"PTTL", key})
	}
	if err := o.socket.SetDeadline(time.Now().Add(2 * time.Minute)); err != nil {
		return nil, nil, err
	}
	all, err := o.conn.Pipeline(batch...)
	if err != nil {
		return nil, nil, err
	}
	if i := slices.IndexFunc(all[:exec+1], isError); i >= 0 {
		return nil, nil, fmt.Errorf("redis-server refused %q: %s", batch[i], all[i])
	}
	for r := range slices.Chunk(all[exec+1:], 4) {
		if isError(r[1]) {
			return nil, nil, errors.New(r[1].Text)
		}
		var v value
		if r[0].Kind != linear.Null {
			v = value{r[0].Text, r[1].String(), dropFields(r[2], clockFields).String(), toTTLNumber(toDuration(r[3], time.Millisecond))}
		}
		after = append(after, v)
	}
	return after, all[exec].Elements, nil
}

func wrapInTransaction(commands [][]string) [][]string {
	return slices.Concat([][]string{{"MULTI"}}, commands, [][]string{{"EXEC"}})
}
