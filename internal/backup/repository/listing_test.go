package repository

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// A listing must find an unknown chain between two long ones, without reading all their names.
func TestListingSkipsKnownSegments(t *testing.T) {
	var names []string
	for chain, count := range map[string]int{"A": 9000, "B": 1100, "C": 9000} {
		for i := range count {
			names = append(names, fmt.Sprintf("shop/segments/%s-%010d-1-2_%064d.zst", chain, i+1, 0))
		}
	}
	slices.Sort(names)
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		first, _ := slices.BinarySearch(names, r.FormValue("start-after")+" ")
		page := strings.Join(names[first:min(first+namesPerPage, len(names))], "</Key></Contents><Contents><Key>")
		_, _ = fmt.Fprintf(w, "<ListBucketResult><Contents><Key>%s</Key></Contents></ListBucketResult>", page)
	}))
	defer server.Close()
	env := map[string]string{
		varEndpoint: server.URL, varRegion: "us-east-1", varKey: "ann", varSecret: "secret", "AWS_EC2_METADATA_DISABLED": "true",
	}
	for name, value := range env {
		t.Setenv(name, value)
	}
	backend, err := Open("s3://backups/shop", Options{Getenv: func(name string) string { return env[name] }, OnWait: func(string) {}})
	if err != nil {
		t.Fatal(err)
	}
	marks := make(listMarks)
	marks.skipThrough("A", 8998)
	marks.skipThrough("C", 8999)
	found, err := listNewSegments(t.Context(), backend, "", marks)
	if got := []int{len(found["A"]), len(found["B"]), len(found["C"])}; !slices.Equal(got, []int{2, 1100, 1}) || requests.Load() > 4 {
		t.Errorf("found %v segments in %d requests: %v", got, requests.Load(), err)
	}
}

// Some stores list objects in no particular order, and keep the objects that they are told to delete.
func TestUnsortedVersionedStore(t *testing.T) {
	const count = 2500
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete {
			w.Header().Set("X-Amz-Delete-Marker", "true")
			w.WriteHeader(http.StatusNoContent)
			return
		}
		if !r.URL.Query().Has("prefix") {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		_, _ = fmt.Fprint(w, "<ListBucketResult>")
		for i := range count {
			name := fmt.Sprintf("shop/segments/A-%010d-1-2_%064d.zst", i*7%count+1, 0)
			if strings.HasPrefix(name, r.FormValue("prefix")) && name > r.FormValue("start-after") {
				_, _ = fmt.Fprintf(w, "<Contents><Key>%s</Key></Contents>", name)
			}
		}
		_, _ = fmt.Fprint(w, "</ListBucketResult>")
	}))
	defer server.Close()
	clearCredentials(t)
	t.Setenv(varEndpoint, server.URL)
	t.Setenv(varRegion, "us-east-1")
	backend, err := Open("s3://backups/shop", Options{Getenv: os.Getenv, OnWait: func(string) {}})
	if err != nil {
		t.Fatal(err)
	}
	if found, err := listNewSegments(t.Context(), backend, "", listMarks{}); len(found["A"]) != count {
		t.Errorf("found %d new segments: %v", len(found["A"]), err)
	}
	files, err := backend.List(t.Context(), segmentDir)
	if len(files) != count || !slices.IsSortedFunc(files, func(a, b File) int { return strings.Compare(a.Name, b.Name) }) {
		t.Errorf("want %d sorted files, got %d: %v", count, len(files), err)
	}
	if got, err := (&Repository{Backend: backend}).Prune(t.Context(), Retention{Keep: 1}, time.Now()); err != nil || !got.Versioned {
		t.Errorf("%+v, %v", got, err)
	}
}
