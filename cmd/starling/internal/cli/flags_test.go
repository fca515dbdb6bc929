package cli

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/trials"
)

const sampleWriteID = "019abc00-0000-7000-8000-000000000001"

// sampleFlag returns a form of the flag that the parser accepts after the given words, and that differs from the default.
func sampleFlag(t *testing.T, parser *kong.Kong, words []string, f *kong.Flag) string {
	t.Helper()
	values := []string{"2", "3", "a=b", "a/b", "127.0.0.1:1", "flags_test.go", "2MiB"}
	switch {
	case f.IsBool():
		return "--" + f.Name
	case f.Enum != "":
		values = f.EnumSlice()
	case f.Name == "write-id":
		values = []string{sampleWriteID}
	case f.Name == "session": // the command creates this file
		values = []string{filepath.Join(t.TempDir(), "session")}
	}
	for _, v := range values {
		arg := "--" + f.Name + "=" + v
		if k, err := kong.Trace(parser, append(slices.Clip(words), arg)); err == nil && k.Error == nil && v != f.Default {
			return arg
		}
	}
	t.Fatalf("%v: add a valid value of --%s to sampleFlag", words, f.Name)
	return ""
}

// This test only parses the command lines, so it covers all commands.
func TestNoFlagIsOverriddenSilently(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	parser := newParser(t.Context(), new(base.Env), new(commandLine))
	for _, command := range parser.Model.Leaves(false) {
		words, flags := strings.Fields(command.Path()), slices.Concat(command.AllFlags(false)...)
		isReported := func(args ...string) bool {
			k, err := kong.Trace(parser, slices.Concat(words, args))
			if err == nil {
				_, err = k.Apply()
			}
			if err != nil {
				t.Fatal(words, args, err)
			}
			var warning strings.Builder
			return checkFlags(k, &warning) != nil || warning.Len() > 0
		}
		for _, f := range flags {
			arg := sampleFlag(t, parser, words, f)
			if !f.Tag.Has("repeatable") && !isReported(arg, arg) && (!f.IsSlice() || f.Target.Len() != 2) {
				t.Errorf("%v %s %s drops a value", words, arg, arg)
			}
			// A command that asks nothing has honored --yes. Nodes share their settings, although only one bootstraps.
			isDependent := strings.HasPrefix(f.Help, "With --") && f.Name != "yes" && command.Name != "serve"
			if (isDependent || len(listTaggedFlags(flags, f, "needs")) > 0) != isReported(arg) {
				t.Errorf("%v %s: it must be reported if and only if it needs another flag: check its tag \"needs\"", words, arg)
			}
			for name := range strings.FieldsSeq(strings.ReplaceAll(f.Tag.Get("excludes"), ",", " ")) {
				i := slices.IndexFunc(flags, func(other *kong.Flag) bool { return other.Name == name })
				if i < 0 || !isReported(arg, sampleFlag(t, parser, words, flags[i])) {
					t.Errorf("%v %s does not exclude --%s", words, arg, name)
				}
			}
		}
	}
}

func TestFlagsWithoutEffect(t *testing.T) {
	t.Parallel()
	for line, isRefused := range map[string]bool{
		"get b/k --r=1 --r=2": false, "put b/k v --meta=a=1 --meta=a=2": false, "import . --bucket=a --bucket=b": false,
		"status --n=2": true, "slowlog --reset --limit=1": true, "bench run --port-base=1": true,
		"doctor --before-start --endpoint=127.0.0.1:1": true, "chaos --cluster=127.0.0.1:1 --nodes=3": true,
		"delete b --prefix=a --prefix=b": true, "repair --bucket=a --bucket=b": true, "bench run --set=a=b": true,
	} {
		args := strings.Fields(line)
		k, err := newParser(t.Context(), &base.Env{Getenv: func(string) string { return "" }}, new(commandLine)).Parse(args)
		if err != nil {
			t.Fatal(line, err)
		}
		var warning strings.Builder
		if err := checkFlags(k, &warning); (err != nil) != isRefused || (warning.Len() == 0) != isRefused {
			t.Errorf("%s: error %v, warning %q", line, err, warning.String())
		}
	}
}

// Each flag of a command on keys must change its requests or its result.
func TestKeyCommandsUseEveryFlag(t *testing.T) {
	trials.SkipUnlessSlow(t)
	t.Parallel()
	var mu sync.Mutex
	var requests []string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Starling-Write-Id") != sampleWriteID {
			r.Header.Del("X-Starling-Write-Id") // it is random
		}
		body, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		requests = append(requests, fmt.Sprint(r.Method, r.URL, r.Header, string(body)))
		w.Header().Set("X-Starling-Context", "token")
		_, _ = io.WriteString(w, "{}")
	}))
	defer server.Close()
	observe := func(args ...string) string {
		result := starling(t, "", append(args, "--endpoint="+server.URL)...)
		mu.Lock()
		defer mu.Unlock()
		defer func() { requests = nil }()
		return fmt.Sprint(result.code, requests)
	}
	parser := newParser(t.Context(), new(base.Env), new(commandLine))
	for line := range strings.SplitSeq(`put b/k v, get b/k, delete b/k, list b, expire b/k, expire b/k 1h, bucket set b, bucket delete b,
		export b, counter get b/k, counter add b/k 1, counter set b/k 1, counter delete b/k, set add b/k a, set remove b/k a, set list b/k,
		set count b/k, set delete b/k, hash set b/k a=1, hash add b/k a=1, hash remove b/k a, hash get b/k a, hash list b/k, hash count b/k,
		hash delete b/k, zset set b/k a=1, zset add b/k a=1, zset remove b/k a, zset list b/k, zset count b/k, zset delete b/k`, ",") {
		words := slices.Clip(strings.Fields(line))
		k, err := kong.Trace(parser, words)
		plain := observe(words...)
		if err != nil || plain != observe(words...) {
			t.Fatalf("%v is not repeatable: %v", words, err)
		}
		for _, f := range k.Selected().Flags {
			if slices.Contains(strings.Fields("endpoint ca token-file allow-token-over-http secret-file attempts output yes"), f.Name) {
				continue // these do not describe the request
			}
			if arg := sampleFlag(t, parser, words, f); observe(append(words, arg)...) == plain {
				t.Errorf("%v ignores %s", words, arg)
			}
		}
	}
}

func TestZeroSelectsNoDefault(t *testing.T) {
	newFakeCluster(t, 1)
	for _, command := range []string{
		"list b --limit=0", "get b/k --n=0", "get b/k --timeout=0", "get b/k --attempts=0", "get b/k --attempts=-1", "put b/k v --ttl=0",
		"token create --role=read --rate=0",
	} {
		if r := starling(t, "", strings.Fields(command)...); r.code != base.ExitUsage || !strings.Contains(r.err, "cannot be negative or 0") {
			t.Errorf("%s: %+v", command, r)
		}
	}
}
