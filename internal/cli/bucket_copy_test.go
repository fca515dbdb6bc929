package cli

import (
	"strconv"
	"strings"
	"testing"
)

// testBucketCopies copies a bucket as a person does.
func testBucketCopies(t *testing.T, endpoint string) {
	t.Helper()
	t.Setenv("STARLING_ENDPOINT", endpoint)
	var log strings.Builder
	for _, args := range []string{
		"put old/doc milk --type text/plain --meta author=ann", "put old/short milk --ttl 1h", "counter add old/visits 5", "set add old/tags a b",
		"bucket copy old new", "bucket set new --policy lww --home", "bucket copy older new", "bucket copy old " + "old", "bucket copy old a/b",
		"bucket copy old new --missing --delete", "bucket copy old new", "get new/doc", "counter get new/visits", "set list new/tags",
		"bucket copy old new", "put old/doc eggs --overwrite", "set delete old/tags", "put old/late tea",
		"bucket copy old new --missing", "get new/doc", "get new/late", "bucket copy old new --delete", "get new/doc", "list new",
		"put old/two a --blind", "put old/two b --blind", "bucket copy old new",
	} {
		r := starling(t, "", strings.Fields(args)...)
		log.WriteString("$ starling " + args + "\n" + r.out)
		if log.WriteString(r.err); r.code != 0 {
			log.WriteString("exit " + strconv.Itoa(r.code) + "\n")
		}
	}
	checkGolden(t, "bucket-copy", log.String())
}
