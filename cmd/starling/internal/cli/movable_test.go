package cli

import (
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// TestStoredDataIsMovable fills buckets with keys at every limit. Whatever the cluster has accepted must come out of an import of its
// export, a copy, a rewind and an undelete unchanged. The nodes have n=1, so that they forward half of the writes.
func TestStoredDataIsMovable(t *testing.T) { //nolint:tparallel // the subtests share the cluster's testing.T
	t.Parallel()
	sizes := []int{256 << 10}
	if trials.All() {
		sizes = append(sizes, node.DefaultMaxValue)
	}
	for _, maxValue := range sizes {
		c := startBackupNodes(t, 2, node.RepairOptions{}, func(cfg *node.Config) { cfg.MaxValue, cfg.Defaults.N, cfg.Async = maxValue, 1, true })
		for _, b := range []struct{ name, properties string }{
			{"plain", "--policy=siblings"},
			{"latest", "--policy=lww --ttl=1h"},
			{"homed~tag", "--policy=siblings --home"},
			{"limited", "--policy=siblings --max-value=64 --max-siblings=2"},
			{"redis-8~one", "--policy=lww --home"},
			{"redis-0~slot", "--policy=lww --home --max-value=64"},
		} {
			t.Run(fmt.Sprint(b.name, "/", maxValue), func(t *testing.T) {
				c.t = t
				c.runLines("bucket set " + b.name + " " + b.properties)
				f := limitFiller{backupCluster: c, bucket: b.name, size: maxValue}
				if strings.Contains(b.properties, "--max-value") {
					f.size = 64
				}
				if strings.HasPrefix(b.name, "redis") {
					f.fillOverRedis()
				} else {
					f.fillOverHTTP(strings.Contains(b.properties, "siblings"))
				}
				c.checkMovable(b.name, b.properties)
			})
		}
		c.t = t
	}
}

func (c *backupCluster) checkMovable(name, properties string) {
	export, file := c.run("export", name), filepath.Join(c.t.TempDir(), "export.jsonl")
	c.check(os.WriteFile(file, []byte(export), 0o600))
	want := strings.Split(export, "\n")[1:]
	c.repository = c.t.TempDir()
	at := "--at=" + c.createBackup().ID
	expectSame := func(bucket string, command ...string) {
		if r := c.try(command...); r.code != 0 {
			c.t.Errorf("%v: exit %d\n%.3000s%.3000s", command, r.code, r.out, r.err)
		} else if got := strings.Split(c.exportLines(bucket), "\n"); !slices.Equal(got, want) {
			i := 0
			for i+1 < min(len(got), len(want)) && got[i] == want[i] {
				i++
			}
			c.t.Errorf("%v: line %d is\n%.300s\nwant\n%.300s", command, i, got[i], want[i])
		}
		c.try("bucket", "delete", bucket, "--with-keys", "--yes")
		c.runLines("bucket set " + bucket + " " + properties)
	}
	expectSame("imported-"+name, "import", file, "--bucket=imported-"+name, "--non-atomic")
	c.runLines("bucket set copied-" + name + " " + properties)
	expectSame("copied-"+name, "bucket", "copy", name, "copied-"+name, "--non-atomic")
	expectSame(name, "list", name)
	expectSame(name, "backup", "restore", c.repository, at, "--bucket="+name, "--rewind", "--writers-stopped")
	expectSame(name, "backup", "restore", c.repository, at, "--bucket="+name, "--deleted", "--non-atomic")
}

// limitFiller writes keys that reach the limits of one bucket.
type limitFiller struct {
	*backupCluster

	bucket string
	size   int // the limit for a value
}

// drawData returns bytes that are plain text, binary, or text that JSON inflates.
func drawData(size int) string {
	unit := []string{"a", "\xff", "\x00", `"a`, "\u009b"}[rand.IntN(5)]
	return strings.Repeat(unit, size/len(unit)) + "a"[:size%len(unit)]
}

func (f limitFiller) fillOverHTTP(keepsSiblings bool) {
	ctx := f.t.Context()
	put := func(name string, v client.Value, ttl time.Duration) {
		_, err := f.client.Put(ctx, kv.Key{Bucket: f.bucket, Name: name}, v, client.Write{Blind: true, TTL: ttl})
		f.check(err)
	}
	put(drawData(kv.MaxKeyBytes), client.Value{}, 0)
	put("largest", client.Value{Data: []byte(drawData(f.size))}, coordinator.MaxTTL)
	longest := map[string]string{"m": strings.Repeat("\xe9", 8191)}
	put("attributes", client.Value{ContentType: "a/" + strings.Repeat("b", 1022), Meta: longest}, 0)
	many := map[string]string{}
	for i := range 200 {
		many["_."+strconv.Itoa(i)] = ""
	}
	put("fields", client.Value{Meta: many}, 0)
	prefix := f.bucket + "/"
	f.run("counter", "add", prefix+"counter", strconv.Itoa(1<<59-1))
	f.run("set", "add", prefix+"mixed", strings.Repeat("\xff", 1<<20))
	f.run("set", "add", prefix+"mixed", "\x00")
	f.run("hash", "set", prefix+"mixed", "base64:a="+drawData(min(f.size, 256<<10)))
	f.run("zset", "add", prefix+"mixed", "a=-1.25e300")
	f.run("expire", prefix+"mixed", coordinator.MaxTTL.String())
	if keepsSiblings {
		f.importSiblings("many", coordinator.SiblingsMax+10, 3)
	}
	if f.bucket == "plain" {
		size := min(f.size, 1<<20)
		f.importSiblings("heavy", coordinator.ObjectBytes/size+1, size)
	}
}

// importSiblings gives a key siblings above its limits. Concurrent writes do that too, but only by chance.
func (f limitFiller) importSiblings(key string, count, size int) {
	values := make([]string, count)
	for i := range values {
		values[i] = fmt.Sprintf(`{"data":"%03d%s","expires":%q}`, i, strings.Repeat("a", size-3),
			time.Now().Add(time.Duration(i+1)*time.Hour).UTC().Format(time.RFC3339))
	}
	line := fmt.Sprintf(`{"key":%q,"type":"value","values":[%s]}`, key, strings.Join(values, ","))
	f.run("import", f.saveExport(line), "--bucket="+f.bucket, "--non-atomic")
	response, err := http.Head("http://" + f.configs[0].Listen + "/v1/kv/" + f.bucket + "/" + key)
	f.check(err)
	if f.check(response.Body.Close()); response.Header.Get("X-Starling-Siblings") != strconv.Itoa(count) {
		f.t.Fatalf("%s: got %v, want %d siblings", key, response.Header, count)
	}
	if r := f.try("put", f.bucket+"/"+key, "more", "--blind"); r.code == 0 {
		f.t.Errorf("%s: a client could add another sibling", key)
	}
}

// Replicas that cannot reach each other each accept siblings up to the limit. Together these exceed the longest line of an export.
func TestSiblingsOfSeveralReplicasAreMovable(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	c := startBackupNodes(t, 2, node.RepairOptions{}, func(cfg *node.Config) { cfg.Defaults.N, cfg.Async = 1, true })
	const count = 3 * coordinator.ObjectBytes / node.DefaultMaxValue
	lines := make([]string, 0, count)
	for i := range count {
		data := strings.Repeat(strconv.Itoa(i%2), node.DefaultMaxValue) // equal siblings must not be taken for a retry
		lines = append(lines, fmt.Sprintf(`{"key":"k","type":"value","part":%d,"index":%[1]d,"values":[{"data":%q}]}`, i, data))
	}
	c.run("import", c.saveExport(lines...), "--non-atomic")
	url := "http://" + c.configs[0].Listen + "/v1/"
	repeated, err := http.Post(url+"import/b?non_atomic=true", "application/jsonl", strings.NewReader(lines[count-1]))
	c.check(err)
	c.check(repeated.Body.Close())
	stored, err := http.Head(url + "kv/b/k")
	c.check(err)
	c.check(stored.Body.Close())
	if got := stored.Header.Get("X-Starling-Siblings"); repeated.StatusCode != http.StatusOK || got != strconv.Itoa(count) {
		t.Fatalf("a repeated request got %s and left %s siblings, want %d", repeated.Status, got, count)
	}
	want := c.exportLines("b")
	if got := strings.Count(want, `"data"`); got != count {
		t.Fatalf("the export has %d siblings, want %d", got, count)
	}
	c.checkMovable("b", "--policy=siblings")
	empty := startBackupNodes(t, 2, node.RepairOptions{}, func(cfg *node.Config) { cfg.Defaults.N, cfg.Async = 1, true })
	if empty.run("backup", "restore", c.repository); empty.exportLines("b") != want {
		t.Error("a restore into an empty cluster has changed the key")
	}
}

// fillOverRedis tries each command at the limit for a value and above it. The node may refuse a command, but not all of them.
func (f limitFiller) fillOverRedis() {
	db := f.redis[1]
	if f.bucket == "redis-0~slot" {
		db = f.redis[0]
	}
	for _, size := range []int{f.size, f.size + 1} {
		data, accepted := drawData(size), 0
		for _, command := range [][]any{
			{"SET", "string", data},
			{"APPEND", "appended", data},
			{"APPEND", "appended", "a"},
			{"SETBIT", "bits", 8*size - 1, 1},
			{"INCRBY", "counter", 1<<59 - 1},
			{"INCRBYFLOAT", "float", "1e300"},
			{"SET", "distant", "v", "PXAT", math.MaxInt64 / 2},
			{"SADD", "set", ""},
			{"SADD", "set", data},
			{"HSET", "hash", "", data},
			{"HSET", "names", data, ""},
			{"HINCRBY", "hash", "n", 1 << 58},
			{"ZADD", "zset", "-inf", "", "+inf", "a", "5e-324", "b"},
			{"ZADD", "zset", 1, data},
			{"RPUSH", "list", "", "a", "b", "c", "d", "e"},
			{"RPUSH", "list", data},
			{"PEXPIREAT", "list", math.MaxInt64 / 2},
			{"XADD", "stream", "1-1", "", data},
			{"XADD", "stream", "18446744073709551615-18446744073709551615", "a", ""},
			{"XGROUP", "CREATE", "stream", "", "0"},
			{"XREADGROUP", "GROUP", "", "", "STREAMS", "stream", ">"},
			{"XGROUP", "CREATE", "stream", data, "0"},
			{"XGROUP", "CREATECONSUMER", "stream", "", data},
			{"XADD", "emptied", "MAXLEN", 0, "1-1", "a", "b"},
			{"PFADD", "estimate", "a"},
		} {
			if err := db.Do(f.t.Context(), command...).Err(); err == nil {
				accepted++
			}
		}
		if size == f.size && accepted < 12 {
			f.t.Fatalf("only %d commands were accepted", accepted)
		}
	}
}

// A limit that was lowered applies to moved data too. The refusal must name a remedy that works.
func TestLoweredValueLimitHasRemedy(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.runLines("put b/k large", "bucket set b --max-value=4")
	want, export := c.exportLines("b"), c.run("export", "b")
	at := "--at=" + c.createBackup().ID
	c.run("delete", "b/k")
	for bucket, attempt := range map[string]func() result{
		"b": func() result {
			return c.try("backup", "restore", c.repository, "--bucket=b", "--rewind", "--writers-stopped", at)
		},
		"c": func() result {
			return starling(t, export, "import", "-", "--bucket=c", "--endpoint="+c.configs[0].Listen)
		},
	} {
		if r := attempt(); r.code == 0 || !strings.Contains(r.out+r.err, "raise the bucket's max_value") {
			t.Errorf("%s: %+v", bucket, r)
		}
		c.run("bucket", "set", bucket, "--max-value=5")
		if r := attempt(); r.code != 0 || c.exportLines(bucket) != want {
			t.Errorf("%s, after the remedy: %+v", bucket, r)
		}
	}
}

// stoppingWriter calls stop before its first write.
type stoppingWriter struct {
	strings.Builder

	stop func()
}

func (w *stoppingWriter) Write(b []byte) (int, error) {
	if w.Len() == 0 {
		w.stop()
	}
	return w.Builder.Write(b)
}

// stoppingReader calls stop once half of its text has been read.
type stoppingReader struct {
	*strings.Reader

	stop func()
}

func (r *stoppingReader) Read(b []byte) (int, error) {
	if r.stop != nil && int64(r.Len()) < r.Size()/2 {
		r.stop()
		r.stop = nil
	}
	return r.Reader.Read(b)
}

func TestExportAndImportOutliveTheirNode(t *testing.T) {
	t.Parallel()
	c := startBackupCluster(t, node.RepairOptions{})
	var rows strings.Builder
	for i := range 2500 {
		fmt.Fprintf(&rows, `{"id":%d,"text":"%s"}`+"\n", i, strings.Repeat("x", 300))
	}
	runAt := func(i int, env *base.Env, args ...string) {
		var stderr strings.Builder
		env.Stderr, env.Now, env.Getenv = &stderr, time.Now, os.Getenv
		if code := run(t.Context(), env, append(args, "--endpoint="+c.configs[i].Listen)); code != 0 {
			t.Fatalf("%v: exit %d, %s", args, code, &stderr)
		}
	}
	stop := func() { c.check(c.nodes[1].Close()) }
	in := &stoppingReader{strings.NewReader(rows.String()), stop}
	runAt(1, &base.Env{Stdin: in, Stdout: new(strings.Builder)}, "import", "-", "--key-field=id", "--bucket=rows")
	c.start(1)
	<-c.nodes[1].Ready()
	c.await("the restarted node serves listings", func() bool {
		return starling(t, "", "list", "rows", "--limit=1", "--r=all", "--endpoint="+c.configs[1].Listen).code == 0
	})
	out := &stoppingWriter{stop: stop}
	runAt(1, &base.Env{Stdout: out}, "export", "rows", "--quorum-only")
	if !strings.HasSuffix(out.String(), `{"type":"end","lines":2500}`+"\n") {
		t.Errorf("the export ends with %s", out.String()[out.Len()-100:])
	}
}

func TestExportShowsOnlyTextOnTerminal(t *testing.T) {
	t.Parallel()
	c := startBackupNodes(t, 1, node.RepairOptions{})
	c.run("put", "b/k\u009b", "\u009b2J\u202e\x7f")
	env := &base.Env{IsOutputTerminal: true}
	shown := starlingIn(t.Context(), env, "export", "b", "--endpoint="+c.configs[0].Listen).out
	if strings.ContainsAny(shown, "\u009b\u202e\x7f") {
		t.Errorf("the terminal got %q", shown)
	}
	starling(t, shown, "import", "-", "--bucket=copy", "--endpoint="+c.configs[0].Listen)
	if got, want := c.exportLines("copy"), c.exportLines("b"); got != want {
		t.Errorf("the text on the terminal stands for %q, want %q", got, want)
	}
}
