package cli

import (
	"strings"
	"testing"
)

func TestCA(t *testing.T) {
	both := writeFile(t, "secret", testSecret+"\n"+strings.Repeat("6b", 32)+"\n")
	r := starling(t, "", "ca", "--secret-file="+both)
	if n := strings.Count(r.out, "BEGIN CERTIFICATE"); n != 2 || r.code != 0 {
		t.Errorf("%d certificates of two secrets: %+v", n, r)
	}
	for _, args := range [][]string{{"ca"}, {"ca", "--secret-file=" + writeFile(t, "empty", "")}} {
		if r := starling(t, "", args...); r.code != ExitUsage || r.out != "" {
			t.Errorf("%v: %+v", args, r)
		}
	}
}
