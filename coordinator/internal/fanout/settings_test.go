package fanout

import (
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
)

func TestCheckBucket(t *testing.T) {
	defaults := Defaults{N: 3}
	for _, c := range []struct {
		bucket.Properties

		strict bool
		wrong  string
	}{
		{Properties: bucket.Properties{}, strict: true},
		{Properties: bucket.Properties{N: 5, R: "1", W: "all"}, strict: true},
		{Properties: bucket.Properties{R: "one", W: "2"}},
		{Properties: bucket.Properties{R: "each_quorum"}, strict: true},
		{Properties: bucket.Properties{R: "local_quorum", W: "each_quorum"}, strict: true},
		{Properties: bucket.Properties{R: "all", W: "local_quorum"}, strict: true},
		{Properties: bucket.Properties{R: "local_quorum"}},
		{Properties: bucket.Properties{N: 17}, wrong: "n=17"},
		{Properties: bucket.Properties{W: "most"}, wrong: `w="most"`},
		{Properties: bucket.Properties{R: "4"}, wrong: "lower r or raise n"},
		{Properties: bucket.Properties{TTL: time.Millisecond}, wrong: "ttl=1ms"},
		{Properties: bucket.Properties{MaxValue: -1}, wrong: "max_value=-1"},
		{Properties: bucket.Properties{MaxSiblings: 101}, wrong: "max_siblings=101"},
	} {
		strict, err := defaults.CheckBucket(c.Properties)
		if strict != c.strict || (err == nil) != (c.wrong == "") || err != nil && !strings.Contains(err.Error(), c.wrong) {
			t.Errorf("CheckBucket(%+v) = %v, %v", c.Properties, strict, err)
		}
	}
}
