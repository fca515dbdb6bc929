package datacmd

import (
	"strings"
	"testing"
)

func TestBucketFor(t *testing.T) {
	for name, want := range map[string]string{
		"src": "src", "my site": "my-site", "żółw": "---w", "a_b-c.d": "a_b-c.d", strings.Repeat("x", 200): strings.Repeat("x", 128),
	} {
		if got := bucketFor(name); got != want {
			t.Errorf("bucketFor(%q) = %q, want %q", name, got, want)
		}
	}
	if _, err := scanDirectory(t.Context(), "/", ""); err == nil || !strings.Contains(err.Error(), "--bucket") {
		t.Errorf("the root directory without --bucket: %v", err)
	}
}
