package repository

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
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
