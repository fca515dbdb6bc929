package cli

import (
	"bytes"
	"context"
	"encoding/hex"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node"
)

// runningCommand is a command in the background, with everything that it has printed.
type runningCommand struct {
	mu     sync.Mutex
	output strings.Builder
	done   chan struct{}
	code   int // valid once done is closed
}

func (r *runningCommand) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.output.Write(p)
}

func (r *runningCommand) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.output.String()
}

// startCommand runs a command until the test ends, and waits until it has printed the text ready.
func (c *backupCluster) startCommand(ready string, args ...string) *runningCommand {
	ctx, cancel := context.WithCancel(context.Background())
	r := &runningCommand{done: make(chan struct{})}
	go func() {
		defer close(r.done)
		r.code = run(ctx, &base.Env{Stdout: r, Stderr: r, Getenv: os.Getenv, Now: time.Now}, append(args, "--endpoint="+c.configs[0].Listen))
	}()
	c.t.Cleanup(func() { cancel(); <-r.done })
	c.awaitOutput(r, ready, 1)
	return r
}

func (c *backupCluster) awaitOutput(r *runningCommand, text string, count int) {
	c.t.Helper()
	c.await("the command prints "+text, func() bool {
		select {
		case <-r.done:
			c.t.Fatalf("exit code %d:\n%s", r.code, r)
		default:
		}
		return strings.Count(r.String(), text) >= count
	})
}

func TestCommandsOutlastRotation(t *testing.T) {
	t.Parallel()
	old, next := bytes.Repeat([]byte{7}, 32), bytes.Repeat([]byte{8}, 32)
	file, stale := filepath.Join(t.TempDir(), "secret"), filepath.Join(t.TempDir(), "secret")
	for _, path := range []string{file, stale} {
		if err := os.WriteFile(path, []byte(hex.EncodeToString(old)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	c := startBackupNodes(t, 1, node.RepairOptions{}, func(cfg *node.Config) { cfg.SecretFile, cfg.Defaults.N = file, 1 })
	flag, staleFlag := "--secret-file="+file, "--secret-file="+stale
	c.run("access", "close", flag)
	follower := c.startCommand(`"oldest"`, "backup", "follow", c.repository, "--every=200ms", "-o", "json", flag)
	watch := c.startCommand("synced", "watch", "carts", "--synced", flag)
	console := c.startCommand("Ctrl-C", "console", "--no-browser", flag)
	staleFollower := c.startCommand("restore point", "backup", "follow", t.TempDir(), "--every=1s", staleFlag)
	staleWatch := c.startCommand("synced", "watch", "carts", "--synced", staleFlag)

	c.check(os.WriteFile(file, []byte(hex.EncodeToString(next)+"\n"+hex.EncodeToString(old)), 0o600))
	c.await("the new secret is in use", func() bool { return c.try("status", staleFlag).code != 0 })
	c.check(c.nodes[0].Close()) // ends all connections
	c.configs[0].Secrets = secret.Set{next, old}
	c.start(0)
	<-c.nodes[0].Ready()

	c.run("put", "carts/ann", "milk", flag)
	c.awaitOutput(watch, "milk", 1)
	c.awaitOutput(follower, `"oldest"`, strings.Count(follower.String(), `"oldest"`)+2)
	address, key, _ := strings.Cut(strings.Fields(console.String())[0], "/#token=")
	body, err := base.Open(base.WithCaller(t.Context(), base.NewCaller(key)), http.MethodGet, address+"/v1/cluster")
	c.check(err)
	c.check(body.Close())
	for _, r := range []*runningCommand{staleFollower, staleWatch} {
		select {
		case <-r.done:
		case <-time.After(2 * time.Minute):
			t.Fatalf("a command with the old secret keeps running:\n%s", r)
		}
		lines := strings.Split(strings.TrimSpace(r.String()), "\n")
		if last := lines[len(lines)-1]; r.code == 0 || r.code == base.ExitUsage || !strings.Contains(last, "secret") {
			t.Errorf("exit code %d: %s", r.code, last)
		}
	}
}

// The nightly job saves the tokens, and the follower does not.
func TestLatestPointUsesEarlierTokens(t *testing.T) {
	t.Parallel()
	c, target := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	target.repository = c.repository
	token, _, _, err := c.nodes[0].AccessAdmin().Create(t.Context(), access.Grant{Role: access.Write, Until: time.Now().Add(time.Hour)})
	c.check(err)
	file := filepath.Join(t.TempDir(), "secret")
	c.check(os.WriteFile(file, []byte(hex.EncodeToString(c.configs[0].Secrets[0])), 0o600))
	c.createBackup("--with-tokens", "--secret-file="+file)
	follower := c.startCommand("restore point:", "backup", "follow", c.repository)
	c.awaitOutput(follower, "add --with-tokens", 1)
	got := target.restore("--with-tokens", "--at=latest", "--secret-file="+file)
	if !slices.Equal(got.Tokens, []string{access.NameOf(token)}) {
		t.Errorf("restored the tokens %v", got.Tokens)
	}
}

// The commands that a plain restore and a refused rewind suggest must make the keys equal to the backup.
func TestRestoreNamesReplacement(t *testing.T) {
	t.Parallel()
	c, target := startBackupCluster(t, node.RepairOptions{}), startBackupCluster(t, node.RepairOptions{})
	target.repository = c.repository
	c.run("put", "carts/ann", "good")
	c.run("put", "carts/bob", "good")
	at, want := c.createRewindPoint(), c.run("export", "carts")
	for _, key := range []string{"carts/ann", "carts/bob", "carts/anna"} {
		c.run("put", key, "bad")
	}
	c.createRewindPoint()
	const note = "neither removes nor overwrites"
	if r := target.try("backup", "restore", c.repository); r.code != 0 || strings.Contains(r.err, note) {
		t.Errorf("into an empty cluster: %+v", r)
	}
	expectOutcome(t, target.try("backup", "restore", c.repository), 0, note)
	followAdvice := func(cluster *backupCluster, r result) {
		for _, match := range regexp.MustCompile(`run starling ([^,\n]+)`).FindAllStringSubmatch(r.err, -1) {
			args := strings.Fields(strings.ReplaceAll(match[1], "'", ""))
			if slices.Contains(args, "--rewind") {
				args = append(args, "--writers-stopped")
			} else if slices.Contains(args, "delete") && !slices.Contains(args, "--items") {
				args = append(args, "--yes")
			}
			cluster.run(args...)
		}
		if !strings.Contains(r.err, "run starling") {
			t.Fatalf("no advice: %+v", r)
		}
		cluster.expectExport(r.err, "carts", want)
	}
	followAdvice(c, c.try("backup", "restore", c.repository, at, "--bucket=carts"))
	followAdvice(target, target.tryRewind(at, "--bucket=carts"))
	for _, selection := range []string{"--prefix=an", "--key=ann"} {
		target.run("put", "carts/ann", "bad")
		followAdvice(target, target.try("backup", "restore", c.repository, at, "--bucket=carts", selection))
	}
}

func TestPruneDryRun(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	c.run("put", "carts/ann", "old")
	first := c.createBackup()
	c.run("put", "carts/ann", "new")
	c.createBackup()
	prune := func(flags ...string) string {
		return starlingIn(t.Context(), &base.Env{Now: time.Now}, append([]string{"backup", "prune", c.repository, "--keep=1"}, flags...)...).out
	}
	before, _ := filepath.Glob(c.repository + "/*/*")
	preview := prune("--dry-run")
	if after, _ := filepath.Glob(c.repository + "/*/*"); !slices.Equal(before, after) {
		t.Error("the dry run has changed the repository")
	}
	if want := strings.Replace(prune(), "removed", "dry run: would remove", 1) + "would remove " + first.ID + "\n"; preview != want {
		t.Errorf("got %q, want %q", preview, want)
	}
}
