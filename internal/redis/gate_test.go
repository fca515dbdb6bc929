package redis

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	redis "github.com/redis/go-redis/v9"

	"github.com/starling-kv/starling/internal/base/fairshare"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/lua"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// localScripts is the script cache of a single node.
type localScripts struct {
	Scripts

	cache *lua.Cache
}

func (s localScripts) Keep(source string) (*lua.Script, error) { return s.cache.Load(source) }

// serveNewCommands starts a server that also has commands of the next release, and returns a connection to it.
func serveNewCommands(t *testing.T, oldest func() release.Number) *redis.Conn {
	t.Helper()
	const next = release.Current + 1
	auth := new(fakeAccess)
	auth.setAuthentication(false)
	o := newTestServer(t, auth).Options
	o.OldestRelease, o.Scripts, o.Clock = oldest, localScripts{cache: lua.NewCache()}, kv.NewClock(time.Now)
	o.Properties, o.Enter, o.Leave = new(memoryBuckets), func(fairshare.User) error { return nil }, func(fairshare.User) {}
	s := newServer(o, command.NewTable(append(commandFamilies(), command.Family{Name: "test", Commands: []command.Spec{
		{Name: "novel", Syntax: "key", Arity: 2, Keys: command.OneKey, Since: next, Run: replyOK},
		{Name: "box", Arity: -2, Subcommands: []command.Spec{{Name: "novel", Arity: 2, Since: next, Run: replyOK}, command.HelpSubcommand()}},
		{Name: "novelbox", Arity: -2, Since: next, Subcommands: []command.Spec{{Name: "open", Arity: 2, Run: replyOK}, command.HelpSubcommand()}},
	}})))
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	served := make(chan error, 1)
	go func() { served <- s.Serve(ln) }()
	c := redis.NewClient(&redis.Options{Addr: ln.Addr().String(), Protocol: 2, ReadTimeout: time.Minute, MaxRetries: -1})
	conn := c.Conn()
	t.Cleanup(func() {
		conn.Close()
		c.Close()
		if closeErr, serveErr := s.Close(context.Background()), <-served; closeErr != nil || serveErr != nil {
			t.Error(closeErr, serveErr)
		}
	})
	return conn
}

func TestNewCommandsLookUnknownDuringUpgrade(t *testing.T) {
	var oldest atomic.Uint32
	conn := serveNewCommands(t, func() release.Number { return release.Number(oldest.Load()) })
	send := func(line string) string {
		var args []any
		for word := range strings.FieldsSeq(line) {
			args = append(args, strings.ReplaceAll(word, "+", " "))
		}
		return strings.ToLower(fmt.Sprint(conn.Do(t.Context(), args...).Result()))
	}
	count := len(command.NewTable(commandFamilies()).FullNames())
	for _, f := range commandFamilies() {
		for _, cmd := range f.Commands {
			count -= len(cmd.Subcommands)
		}
	}
	for _, r := range []release.Number{release.Current, release.Current + 1, release.Current} { // the last is a rollback
		oldest.Store(uint32(r))
		for _, probe := range [][2]string{ // the reply has the second text exactly if the commands are accepted
			{"NOVEL k", "ok<nil>"},
			{"NOVEL", "wrong number"},
			{"BOX NOVEL", "ok<nil>"},
			{"BOX NOVEL extra", "wrong number"},
			{"BOX HELP", "novel"},
			{"NOVELBOX OPEN", "ok<nil>"},
			{"NOVELBOX HELP", "open"},
			{"NOVELBOX OTHER", "unknown subcommand"},
			{"COMMAND", "novel"},
			{"COMMAND COUNT", strconv.Itoa(count + 3)},
			{"COMMAND INFO novel", "novel"},
			{"COMMAND INFO box", "novel"},
			{"COMMAND DOCS", "novel"},
			{"COMMAND DOCS novel box", "novel"},
			{"COMMAND LIST", "novel"},
			{"COMMAND LIST FILTERBY ACLCAT test", "novel"},
			{"COMMAND GETKEYS novel k", "[k]"},
			{"ACL CAT test", "novel"},
			{"EVAL return+redis.pcall('novel') 0", "wrong number"},
			{"EVAL return+tostring(pcall(redis.acl_check_cmd,'novel','k')) 0", "true"},
			{"MULTI", ""},
			{"NOVEL k", "queued"},
			{"EXEC", "[ok]"},
		} {
			if got := send(probe[0]); probe[1] != "" && strings.Contains(got, probe[1]) != (r > release.Current) {
				t.Errorf("with a node of %v, %s returned %.300s", r, probe[0], got)
			}
		}
	}
}

// Redisson probes with PUBSUB SHARDNUMSUB before it uses SPUBLISH and SSUBSCRIBE.
func TestShardCommandsShareOneRelease(t *testing.T) {
	for cmd, name := range newCommandTable(ClusterMode).FullNames() {
		if strings.Contains(cmd.Summary, "shard channel") && cmd.Since != release.V06 {
			t.Errorf("%s is accepted since release %q", name, cmd.Since)
		}
	}
}
