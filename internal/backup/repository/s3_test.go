package repository_test

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/starling-kv/starling/internal/backup/repository"
)

// openStore returns a place in an object store of this process.
func openStore(t *testing.T) repository.Place {
	t.Helper()
	backend := s3mem.New()
	if err := backend.CreateBucket("backups"); err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(gofakes3.New(backend).Server())
	t.Cleanup(server.Close)
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": server.URL, "AWS_ENDPOINT_URL_S3": "", "AWS_REGION": "us-east-1",
		"AWS_ACCESS_KEY_ID": "ann", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "",
		"AWS_EC2_METADATA_DISABLED": "true", "HTTP_PROXY": "", "http_proxy": "",
	} {
		t.Setenv(name, value)
	}
	return open(t, "s3://backups/shop/")
}

func options(getenv func(string) string) repository.Options {
	return repository.Options{Getenv: getenv, Waits: func(string) {}}
}

func open(t *testing.T, name string) repository.Place {
	t.Helper()
	place, err := repository.Open(name, options(os.Getenv))
	if err != nil {
		t.Fatal(err)
	}
	return place
}

// TestObjectStore: a backup at an object store comes back, is checked, and pruned.
func TestObjectStore(t *testing.T) {
	v := &repository.Vault{Place: openStore(t)}
	c := filled()
	c.create(t, v)
	c.put(key(1), "again")
	m := c.create(t, v)
	if lost, err := v.Verify(t.Context(), m, func(int) {}); err != nil || len(lost) > 0 {
		t.Errorf("%v, %v", lost, err)
	}
	other := newCluster("another")
	other.restore(t, v)
	same(t, other, c)
	if got, err := v.Prune(t.Context(), 1, time.Now()); err != nil || len(got.Backups) != 1 || got.Files == 0 {
		t.Errorf("%+v, %v", got, err)
	}
	if all, err := v.List(t.Context()); err != nil || len(all) != 1 || all[0].ID != m.ID {
		t.Errorf("%+v, %v", all, err)
	}
	if _, err := v.Get(t.Context(), "packs/none"); !errors.Is(err, repository.ErrNoFile) {
		t.Error(err)
	}
	if err := v.Remove(t.Context(), "packs/none"); err != nil {
		t.Error(err)
	}
	none := &repository.Vault{Place: open(t, "s3://none")}
	if _, err := none.Choose(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "make it first") {
		t.Error(err)
	}
}

func TestPlacesRefused(t *testing.T) {
	none := func(string) string { return "" }
	for name, want := range map[string]string{"": "name a directory", "s3://": "no bucket", "gs://b/x": "kept in a directory or at s3://"} {
		if p, err := repository.Open(name, options(none)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, %v", name, p, err)
		}
	}
	for _, odd := range []string{
		"localhost:9000", "https://ann:milk@s3.example.com", "https://s3.example.com/buckets", "ftp://s3.example.com",
	} {
		getenv := func(name string) string { return map[string]string{"AWS_ENDPOINT_URL": odd}[name] }
		_, err := repository.Open("s3://b", options(getenv))
		if err == nil || !strings.Contains(err.Error(), "has a host alone") || strings.Contains(err.Error(), "milk") {
			t.Errorf("%s: %v", odd, err)
		}
	}
}

// TestStoreRefuses: who has credentials that the store does not take is told which it needs.
func TestStoreRefuses(t *testing.T) {
	openStore(t)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, _ = io.WriteString(w, `<Error><Code>InvalidAccessKeyId</Code><Message>no such key</Message></Error>`)
	}))
	defer server.Close()
	t.Setenv("AWS_ENDPOINT_URL", server.URL)
	v := &repository.Vault{Place: open(t, "s3://backups/shop")}
	if _, err := v.Create(t.Context(), filled(), filled().creation()); err == nil || !strings.Contains(err.Error(), "AWS_ACCESS_KEY_ID") {
		t.Error(err)
	}
}
