package docstest

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	relativeLink = regexp.MustCompile(`\]\(([\w./-]*)(?:#([\w-]+))?\)`)
	fencedCode   = regexp.MustCompile("(?s)```.*?```")
	linkTarget   = regexp.MustCompile(`(?m)^#+ (.+)$|<a id="([^"]+)">`)
	notInAnchor  = regexp.MustCompile(`[^\w -]`)
)

// The manual states a fact once and links to it, so every link must lead to an existing file and heading.
func TestManualLinks(t *testing.T) {
	pages := 0
	err := WalkProject("../../..", func(path string) error {
		// Test data and build outputs can hold copies of pages without the files that those link to.
		if filepath.Ext(path) == ".md" && !strings.Contains(path, "/testdata/") && !strings.HasPrefix(path, "../../../bin/") {
			checkLinks(t, path)
			pages++
		}
		return nil
	})
	if err != nil || pages == 0 {
		t.Fatalf("checked %d pages: %v", pages, err)
	}
}

func checkLinks(t *testing.T, page string) {
	t.Helper()
	anchors := map[string][]string{} // by file
	for _, link := range relativeLink.FindAllStringSubmatch(readProse(t, page), -1) {
		target, anchor := page, link[2]
		if link[1] != "" {
			target = filepath.Join(filepath.Dir(page), link[1])
		}
		if _, err := os.Stat(target); err != nil {
			t.Errorf("%s has a broken link: %v", page, err)
			continue
		}
		if anchor == "" {
			continue
		}
		if anchors[target] == nil {
			anchors[target] = listAnchors(readProse(t, target))
		}
		if !slices.Contains(anchors[target], anchor) {
			t.Errorf("%s links to #%s, which %s lacks", page, anchor, target)
		}
	}
}

// readProse returns a page without its fenced code, which can look like links and headings.
func readProse(t *testing.T, page string) string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	return fencedCode.ReplaceAllString(string(text), "")
}

// listAnchors returns the explicit anchors of a page, and those that GitHub derives from its headings.
func listAnchors(text string) []string {
	matches := linkTarget.FindAllStringSubmatch(text, -1)
	anchors := make([]string, len(matches))
	for i, match := range matches {
		anchors[i] = strings.ReplaceAll(notInAnchor.ReplaceAllString(strings.ToLower(match[1]+match[2]), ""), " ", "-")
	}
	return anchors
}
