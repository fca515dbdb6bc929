package cli

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/datacmd"
)

var site = map[string]string{
	"index.html":      "<html>",
	"empty":           "",
	"style/main.css":  "body {}",
	"a b/../c d":      "never made",
	"deep/er/.hidden": "x",
	"na\xffme":        "not UTF-8",
}

// newSite creates a directory with five regular files and one symbolic link.
func newSite(t *testing.T) string {
	t.Helper()
	files := map[string]string{}
	for name, data := range site {
		if !strings.Contains(name, "..") {
			files[name] = data
		}
	}
	dir := writeFiles(t, files)
	if err := os.Symlink("index.html", filepath.Join(dir, "link")); err != nil {
		t.Fatal(err)
	}
	return dir
}

func serveText(t *testing.T, text string) string {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(text)) }))
	t.Cleanup(server.Close)
	return server.URL
}

func TestImport(t *testing.T) {
	f := newFakeCluster(t, 1)
	dir := newSite(t)
	r := starling(t, "", "import", dir, "--parallel=2", "--n=3", "--w=all")
	if r.code != 0 {
		t.Fatalf("%+v", r)
	}
	checkGolden(t, "import", r.out)
	stored := f.storedValues()
	for _, name := range []string{"index.html", "empty", "style/main.css", "deep/er/.hidden", "na\xffme"} {
		if got, ok := stored["/my-site/"+client.Escape(name)]; !ok || got != site[name] {
			t.Errorf("%q: stored %q, %v", name, got, ok)
		}
	}
	if len(stored) != 5 {
		t.Errorf("stored %q", stored)
	}
	if got := f.siblings("/my-site/style/main.css")[0].ContentType; got != "text/css; charset=utf-8" {
		t.Errorf("content type of a style sheet: %q", got)
	}
	if q := f.lastQuery(http.MethodPut).Encode(); q != "n=3&w=all" {
		t.Errorf("query %s", q)
	}
}

// A second import stores only the files that have changed.
func TestImportResumes(t *testing.T) {
	f := newFakeCluster(t, 1)
	dir := newSite(t)
	starling(t, "", "import", dir)
	if err := os.WriteFile(filepath.Join(dir, "index.html"), []byte("<HTML>"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.setFault(nil)
	r := starling(t, "", "import", dir, "-o", "json")
	var got datacmd.ImportResult
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || got.Stored != 1 || got.Already != 4 || got.Files != 5 || got.Symlinks != 1 {
		t.Errorf("%v: %+v", err, r)
	}
	if f.requestCount(http.MethodPut) != 1 || f.storedValues()["/my-site/index.html"] != "<HTML>" {
		t.Errorf("%d writes, %q", f.requestCount(http.MethodPut), f.storedValues()["/my-site/index.html"])
	}
}

// Failed attempts are retried at the other node, and counted.
func TestImportRetries(t *testing.T) {
	f := newFakeCluster(t, 2)
	var faults atomic.Int32
	f.setFault(func(node string, r *http.Request) int {
		if node == "n1" && strings.HasPrefix(r.URL.Path, "/v1/kv/") && faults.Add(1) <= 3 {
			return http.StatusServiceUnavailable
		}
		return 0
	})
	r := starling(t, "", "import", newSite(t), "--endpoint", f.nodes[0].URL, "--endpoint", f.nodes[1].URL, "-o", "json", "--parallel=1")
	var got datacmd.ImportResult
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 || got.Stored != 5 || got.Retried != 3 {
		t.Errorf("%v: %+v", err, r)
	}
}

func TestImportFailures(t *testing.T) {
	f := newFakeCluster(t, 1)
	f.setFault(func(_ string, r *http.Request) int {
		if r.Method == http.MethodPut && strings.Contains(r.RequestURI, "index") {
			return http.StatusRequestEntityTooLarge
		}
		if r.Method != http.MethodPut && strings.Contains(r.RequestURI, "css") {
			return http.StatusBadRequest
		}
		return 0
	})
	dir := newSite(t)
	if err := os.WriteFile(filepath.Join(dir, strings.Repeat("k", 200)), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	r := starling(t, "", "import", dir, "--parallel=1")
	if r.code != base.ExitFailure || !strings.Contains(r.err, "correct the listed failures") {
		t.Errorf("exit %d, %s", r.code, r.err)
	}
	checkGolden(t, "import-failures", r.out)
}

// A symbolic link given as the directory is followed, however its path is written.
func TestDirectoriesByLinks(t *testing.T) {
	f := newFakeCluster(t, 1)
	dir := writeFiles(t, map[string]string{"v2/a.txt": "new"})
	link := filepath.Join(dir, "current")
	if err := os.Symlink("v2", link); err != nil {
		t.Fatal(err)
	}
	t.Chdir(link)
	for _, name := range []string{link, link + "/", "."} {
		f.setFault(nil)
		for _, command := range []string{"import", "verify"} {
			if r := starling(t, "", command, name); r.code != 0 || !strings.Contains(r.out, "current") {
				t.Errorf("%s %s: %+v", command, name, r)
			}
		}
		if f.requestCount(http.MethodGet) < 3 { // two requests for the cluster state, and one for the file
			t.Errorf("verify %s read nothing", name)
		}
	}
	if got := f.storedValues(); len(got) != 1 || got["/current/a.txt"] != "new" {
		t.Errorf("stored %q", got)
	}
}

// Import and verify must not report success if they found no files.
func TestEmptyDirectoryFails(t *testing.T) {
	newFakeCluster(t, 1)
	links := t.TempDir()
	if err := os.Symlink("/etc/hosts", filepath.Join(links, "hosts")); err != nil {
		t.Fatal(err)
	}
	for dir, remedy := range map[string]string{t.TempDir(): "contains no files", links: "give their target directory"} {
		for _, command := range []string{"import", "verify"} {
			if r := starling(t, "", command, dir); r.code != base.ExitFailure || !strings.Contains(r.err, remedy) {
				t.Errorf("%s: %+v", command, r)
			}
		}
	}
}

// An unreadable directory is skipped and reported, and all other files are processed.
func TestUnreadableFolder(t *testing.T) {
	f := newFakeCluster(t, 1)
	dir := writeFiles(t, map[string]string{"docs/1": "1", "zoo": "z"})
	makeUnreadableDirs(t, dir)
	for _, command := range []string{"import", "verify"} {
		r := starling(t, "", command, dir)
		if r.code != base.ExitFailure || !strings.Contains(r.out, "unreadable: "+dir) || !strings.Contains(r.err, "file name too long") {
			t.Errorf("%s: %+v", command, r)
		}
	}
	if got := f.storedValues(); len(got) != 2 {
		t.Errorf("stored %q", got)
	}
}

// makeUnreadableDirs nests directories in dir until their path is too long to open, even for root.
func makeUnreadableDirs(t *testing.T, dir string) {
	t.Helper()
	at, err := os.OpenRoot(dir)
	for range 20 {
		if err != nil {
			t.Fatal(err)
		}
		name := strings.Repeat("d", 250)
		if err := at.Mkdir(name, 0o700); err != nil {
			t.Fatal(err)
		}
		above := at
		at, err = above.OpenRoot(name)
		_ = above.Close()
	}
	_ = at.Close()
}

// Two directories imported into one bucket overwrite each other's values. The import reports that, and --keep
// prevents it.
func TestImportOfTwoDirectories(t *testing.T) {
	f := newFakeCluster(t, 1)
	ann := writeFiles(t, map[string]string{"a": "ann", "b": "ann", "same": "both"})
	bob := writeFiles(t, map[string]string{"a": "bob", "b": "bob", "same": "both", "c": "bob"})
	run := func(args ...string) (got datacmd.ImportResult) {
		t.Helper()
		r := starling(t, "", slices.Concat([]string{"import", "--bucket=www", "-o", "json"}, args)...)
		if err := json.Unmarshal([]byte(r.out), &got); err != nil || r.code != 0 {
			t.Fatalf("%v: %+v", err, r)
		}
		return got
	}
	if got := run(ann); got.Stored != 3 || got.Replaced != 0 {
		t.Errorf("first: %+v", got)
	}
	if got := run(bob, "--keep"); got.Stored != 1 || got.Kept != 2 || got.Already != 1 || got.Replaced != 0 ||
		f.storedValues()["/www/a"] != "ann" {
		t.Errorf("of another directory, with --keep: %+v, %q", got, f.storedValues())
	}
	if got := run(bob); got.Stored != 2 || got.Replaced != 2 || got.ReplacedOthers != 2 || f.storedValues()["/www/a"] != "bob" {
		t.Errorf("of another directory: %+v", got)
	}
	if err := os.WriteFile(filepath.Join(bob, "a"), []byte("bob again"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got := run(bob); got.Stored != 1 || got.Replaced != 1 || got.ReplacedOthers != 0 {
		t.Errorf("of the same directory: %+v", got)
	}
	checkGolden(t, "import-others", starling(t, "", "import", "--bucket=www", ann).out)
}

// With --keep, a value that another client writes during the import is not overwritten.
func TestImportKeepsWhatAppears(t *testing.T) {
	f := newFakeCluster(t, 1)
	f.setFault(func(_ string, r *http.Request) int {
		if r.Method == http.MethodPut && r.Header.Get("If-None-Match") == "*" {
			bucket, name, _ := strings.Cut(r.URL.Path[strings.Index(r.URL.Path, "/kv/")+len("/kv/"):], "/")
			if _, err := f.keys.Client.Put(r.Context(), client.Key{Bucket: bucket, Name: name}, client.Value{}, client.Write{}); err != nil {
				t.Error(err)
			}
		}
		return 0
	})
	r := starling(t, "", "import", "--keep", writeFiles(t, map[string]string{"a": "x"}))
	if r.code != 0 || !strings.Contains(r.out, "kept ") {
		t.Errorf("%+v", r)
	}
}

func TestImportInterrupted(t *testing.T) {
	f := newFakeCluster(t, 1)
	ctx, cancel := context.WithCancel(t.Context())
	f.setFault(func(_ string, r *http.Request) int {
		if r.Method == http.MethodPut {
			cancel()
		}
		return 0
	})
	r := starlingIn(ctx, &base.Env{}, "import", newSite(t), "--parallel=1")
	if r.code != base.ExitFailure || !strings.Contains(r.err, "again to resume") {
		t.Errorf("%+v", r)
	}
}

func TestImportOnATerminal(t *testing.T) {
	newFakeCluster(t, 1)
	r := starlingIn(t.Context(), &base.Env{IsTerminal: true}, "import", newSite(t))
	if r.code != 0 || !strings.Contains(r.err, "stored") {
		t.Errorf("no bar in %q", r.err)
	}
}

func TestImportWithoutATerminal(t *testing.T) {
	newFakeCluster(t, 1)
	files := map[string]string{}
	for name := range strings.SplitSeq("abcdefghijkl", "") {
		files[name] = "x"
	}
	r := starling(t, "", "import", writeFiles(t, files), "--parallel=1")
	if want := "stored: 4 of 12 files, 4 B\nstored: 9 of 12 files, 9 B\n"; r.err != want {
		t.Errorf("progress %q, want %q", r.err, want)
	}
}

func TestVerify(t *testing.T) {
	f := newFakeCluster(t, 3)
	dir := newSite(t)
	starling(t, "", "import", dir)
	r := starling(t, "", "verify", dir, "--parallel=3")
	if r.code != 0 {
		t.Errorf("%+v", r)
	}
	checkGolden(t, "verify", r.out)
	if got := f.lastQuery(http.MethodGet).Get("r"); got != "2" {
		t.Errorf("r=%s", got)
	}
}

func TestVerifyFindsEverything(t *testing.T) {
	f := newFakeCluster(t, 3)
	dir := newSite(t)
	starling(t, "", "import", dir)
	starling(t, "", "put", "my-site/index.html", "changed")
	starling(t, "", "put", "my-site/empty", "--blind", "second")
	starling(t, "", "delete", "my-site/style/main.css")
	f.setFault(func(node string, r *http.Request) int {
		if node == "n2" && strings.Contains(r.RequestURI, "hidden") {
			return http.StatusBadRequest
		}
		return 0
	})
	r := starling(t, "", "verify", dir)
	if r.code != base.ExitFailure || !strings.Contains(r.err, "does not match the directory") {
		t.Errorf("%+v", r)
	}
	checkGolden(t, "verify-failures", f.normalizeAddresses(r.out))
}

func TestVerifyWithoutNodes(t *testing.T) {
	server := serveText(t, `{"node":"n1","nodes":[],"layout":null}`)
	if r := starling(t, "", "verify", newSite(t), "--endpoint", server); r.code != base.ExitNoResponse {
		t.Errorf("%+v", r)
	}
	t.Setenv("STARLING_ENDPOINT", "")
}
