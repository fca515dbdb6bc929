package layers

import (
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var reportPattern = regexp.MustCompile(`background\.(\w+)\.Report`)

// findReportedJobs returns the jobs to which the server's code reports results.
func findReportedJobs(t *testing.T) (reported map[string]bool) {
	t.Helper()
	reported = make(map[string]bool)
	root := os.DirFS("../../..")
	visit := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.Contains(path, "testdata") {
			return err
		}
		source, err := fs.ReadFile(root, path)
		if err != nil {
			return err
		}
		for _, m := range reportPattern.FindAllSubmatch(source, -1) {
			reported[string(m[1])] = true
		}
		return nil
	}
	for _, dir := range []string{"antientropy", "cmd", "coordinator", "hints", "internal", "merkle", "node", "readrepair"} {
		if err := fs.WalkDir(root, dir, visit); err != nil {
			t.Fatal(err)
		}
	}
	return reported
}

// A job would always look healthy if nothing reported to it, or if background.Jobs omitted it.
func TestListedJobsAreTheReportedOnes(t *testing.T) {
	source, err := os.ReadFile("../../diagnostics/background/jobs.go")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(source), "var Jobs = []*Job{")
	table, _, _ = strings.Cut(table, "}")
	listed := slices.Sorted(strings.FieldsSeq(strings.ReplaceAll(table, ",", " ")))
	if reported := slices.Sorted(maps.Keys(findReportedJobs(t))); !slices.Equal(listed, reported) {
		t.Errorf("background.Jobs lists %v, but the code reports to %v", listed, reported)
	}
}
