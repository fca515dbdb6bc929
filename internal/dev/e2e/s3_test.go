//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// newObjectStore returns the handler of an in-memory S3 server with the bucket "backups".
func newObjectStore(t *testing.T) http.Handler {
	t.Helper()
	backend := s3mem.New()
	if err := backend.CreateBucket("backups"); err != nil {
		t.Fatal(err)
	}
	return gofakes3.New(backend).Server()
}

// startObjectStore starts an S3 server. It sets the environment so that this process and its children use only that server.
func startObjectStore(t *testing.T) {
	t.Helper()
	server := httptest.NewServer(newObjectStore(t))
	t.Cleanup(server.Close)
	useObjectStore(t, server.URL)
}

func useObjectStore(t *testing.T, url string) {
	t.Helper()
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": url, "AWS_ENDPOINT_URL_S3": "", "AWS_REGION": "us-east-1",
		"AWS_ACCESS_KEY_ID": "ann", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "",
		"AWS_EC2_METADATA_DISABLED": "true", "HTTP_PROXY": "", "http_proxy": "",
	} {
		t.Setenv(name, value)
	}
}

func openRepository(t *testing.T, url string) *repository.Repository {
	t.Helper()
	store, err := repository.Open(url, repository.Options{Getenv: os.Getenv, OnWait: func(string) {}})
	if err != nil {
		t.Fatal(err)
	}
	return &repository.Repository{Backend: store}
}

// TestObjectStore takes two backups of a node into an object store, and then verifies, restores and prunes them.
func TestObjectStore(t *testing.T) {
	const url, largeValues = "s3://backups/shop/", 5
	startObjectStore(t)
	cluster := clustertest.New(t, 1, 1)
	source := cluster.StartFounders("--partitions=16")[0]
	target := clustertest.New(t, 1, 1).StartFounders("--partitions=16")[0]
	for i := range 100 {
		mustSend(t, http.MethodPut, source.Listen, fmt.Sprint("/v1/kv/b/key", i), fmt.Sprint("value ", i), http.StatusNoContent)
		mustSend(t, http.MethodPost, source.Listen, fmt.Sprint("/v1/set/b/set", i), `{"add": ["item"]}`, http.StatusOK)
	}
	large := func(i int) string { return strings.Repeat(fmt.Sprint("large ", i), 10_000) }
	for i := range largeValues {
		mustSend(t, http.MethodPut, source.Listen, fmt.Sprint("/v1/kv/b/large", i), large(i), http.StatusNoContent)
	}
	cluster.MustCLI(source.URL, "backup", "create", url)
	mustSend(t, http.MethodPut, source.Listen, "/v1/kv/b/key1?overwrite=true", "again", http.StatusNoContent)
	cluster.MustCLI(source.URL, "backup", "create", url)

	repo := openRepository(t, url)
	latest, err := repo.Choose(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	if lost, err := repo.Verify(t.Context(), latest, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("verify: damaged records %v, error %v", lost, err)
	}

	cluster.MustCLI(target.URL, "backup", "restore", url)
	// A restore removes the flag by which an overwrite competes with others, so that record's hash differs.
	isOverwritten := func(line string) bool { return strings.Contains(line, `"key":"key1"`) }
	got, want := slices.DeleteFunc(recordHashes(t, target), isOverwritten), slices.DeleteFunc(recordHashes(t, source), isOverwritten)
	if len(want) < 204 || !slices.Equal(got, want) {
		t.Errorf("the restored node holds\n%v\nwant\n%v", got, want)
	}
	if value := mustSend(t, http.MethodGet, target.Listen, "/v1/kv/b/key1", "", http.StatusOK); value != "again" {
		t.Errorf("the overwritten key holds %q after the restore", value)
	}
	for i := range largeValues {
		if mustSend(t, http.MethodGet, target.Listen, fmt.Sprint("/v1/kv/b/large", i), "", http.StatusOK) != large(i) {
			t.Errorf("large value %d differs after the restore", i)
		}
	}

	if got, err := repo.Prune(t.Context(), repository.Retention{Keep: 1}, time.Now()); err != nil || len(got.Backups) != 1 || got.Files == 0 {
		t.Errorf("prune: %+v, error %v; want one backup and its files removed", got, err)
	}
	if all, err := repo.List(t.Context()); err != nil || len(all) != 1 || all[0].ID != latest.ID {
		t.Errorf("list after prune: %+v, error %v; want only %s", all, err, latest.ID)
	}
	if _, err := repo.Get(t.Context(), "packs/none"); !errors.Is(err, repository.ErrNoFile) {
		t.Errorf("read a missing file: %v", err)
	}
	if err := repo.Remove(t.Context(), "packs/none"); err != nil {
		t.Errorf("remove a missing file: %v", err)
	}
	if _, err := openRepository(t, "s3://none").Choose(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "create it first") {
		t.Errorf("use a missing bucket: %v", err)
	}
}

// recordHashes returns a sorted list with the key and the hash of each record in the bucket "b" of a node.
func recordHashes(t *testing.T, n *clustertest.Node) []string {
	t.Helper()
	text := mustSend(t, http.MethodGet, n.Admin, "/v1/replica?partition=0-15&brief=true", "", http.StatusOK)
	return slices.DeleteFunc(slices.Sorted(strings.Lines(text)), func(line string) bool { return !strings.Contains(line, `"bucket":"b"`) })
}
