package proto

import (
	"bufio"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestInlineQuotesAndEscapes(t *testing.T) {
	const unbalanced = "Protocol error: unbalanced quotes in request"
	for line, want := range map[string]string{
		`"a\nb\r\t\b\a"`:          `"a\nb\r\t\b\a"`,
		`"\x00\xfF" "\x4" "\xg0"`: `"\x00\xff" "x4" "xg0"`,
		`"C:\\data\q" next`:       `"C:\\dataq" "next"`,
		`"{\"job\": 7}"`:          `"{\"job\": 7}"`,
		`'it\'s' 'a\n\\b"'`:       `"it's" "a\\n\\\\b\""`,
		`a\n \x41`:                `"a\\n" "\\x41"`,
		`key="a b" "" ''`:         `"key=a b" "" ""`,
		"\v a\fb\rc\t'd'\f":       `"a\fb" "c" "d"`,
		`"a"b`:                    unbalanced,
		`"a\"`:                    unbalanced,
		`"a\`:                     unbalanced,
		`it's`:                    unbalanced,
		`{"n":1}`:                 unbalanced,
	} {
		for _, piece := range []int{1, 1 << 20} {
			if got := parseInPieces(line+"\r\n", piece, generousLimits); !equalStrings(got, []string{want}) {
				t.Errorf("%q, in pieces of %d: %s, want %s", line, piece, got, want)
			}
		}
	}
}

// The generated lines contain no NUL byte, because Redis never finds the end of such a line.
func TestInlineCommandsMatchRedis(t *testing.T) {
	socket := startRedis(t)
	pieces := []string{
		`"`, `"`, `'`, `\`, `\`, `\x`, ` "`, `" `, ` '`, `' `, " ", "\t", "\r", "\v", "\f",
		"a", "b", "n", "r", "t", "x", "f", "F", "0", "4e", "g", "\xff", "\x85", "\u00a0",
	}
	random := rand.New(rand.NewPCG(1, 2))
	const lines = 5000
	refused := 0
	for range lines {
		var text strings.Builder
		for range random.IntN(12) {
			text.WriteString(pieces[random.IntN(len(pieces))])
		}
		quote := []string{"", `"`, `'`}[random.IntN(3)]
		line := `EVAL "return ARGV" 0 ` + quote + text.String() + quote + "\r\n"
		want, isRefused := echoArguments(t, socket, line)
		if isRefused {
			refused++
		} else {
			want = `"EVAL" "return ARGV" "0"` + want
		}
		if got := parseInPieces(line, 1+random.IntN(len(line)), generousLimits); !equalStrings(got, []string{want}) {
			t.Fatalf("%q: %s, but Redis reads %s", line, got, want)
		}
	}
	if refused < lines/5 || refused > lines*4/5 {
		t.Errorf("Redis refused %d of %d lines, so the input covers one outcome poorly", refused, lines)
	}
}

// startRedis starts a redis-server that ends with the test, and returns the path of its socket.
func startRedis(t *testing.T) string {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	server := exec.CommandContext(t.Context(), "redis-server", "--port", "0", "--unixsocket", socket, "--save", "")
	log, err := server.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := server.Start(); err != nil {
		t.Skipf("install redis-server: %v", err)
	}
	t.Cleanup(func() { _ = server.Wait() })
	for lines := bufio.NewScanner(log); lines.Scan(); {
		if strings.Contains(strings.ToLower(lines.Text()), "ready to accept connections") {
			return socket
		}
	}
	t.Fatal("redis-server has exited")
	return ""
}

// echoArguments sends a line whose reply is an array of strings. It returns them quoted, each after a space, or else the error reply.
func echoArguments(t *testing.T, socket, line string) (reply string, isRefused bool) {
	t.Helper()
	check := func(_ int, err error) {
		if err != nil {
			t.Fatalf("%q: %v", line, err)
		}
	}
	conn, err := new(net.Dialer).DialContext(t.Context(), "unix", socket)
	check(0, err)
	defer conn.Close()
	check(0, conn.SetDeadline(time.Now().Add(time.Minute)))
	check(io.WriteString(conn, line))
	in := bufio.NewReader(conn)
	header, err := in.ReadString('\n')
	check(0, err)
	if message, ok := strings.CutPrefix(header, "-ERR "); ok {
		return strings.TrimSpace(message), true
	}
	var count, length int
	check(fmt.Sscanf(header, "*%d", &count))
	var quoted []byte
	for range count {
		check(fmt.Fscanf(in, "$%d\n", &length))
		arg := make([]byte, length+len("\r\n"))
		check(io.ReadFull(in, arg))
		quoted = fmt.Appendf(quoted, " %q", arg[:length])
	}
	return string(quoted), false
}
