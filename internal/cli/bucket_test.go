package cli

import (
	"encoding/json"
	"strconv"
	"strings"
	"testing"
)

// testBuckets creates, changes and deletes a bucket as a person does.
func testBuckets(t *testing.T, endpoint string) {
	t.Helper()
	t.Setenv("STARLING_ENDPOINT", endpoint)
	var log strings.Builder
	for _, args := range []string{
		"bucket", "bucket set carts --n=1 --r=1 --w=1 --ttl=36h --max-value=1024", "bucket set carts --n=0 --w= --max-siblings=2 --r=1",
		"bucket set locks --policy=lww --r=quorum", "bucket set locks --policy=siblings", "bucket list", "bucket show carts", "bucket show other",
		"put carts/ann milk", "bucket delete carts", "bucket delete carts --keep-keys", "bucket set a/b", "bucket set carts --r=5",
		"put locks/job ann", "put locks/job bob --blind", "get locks/job",
	} {
		r := starling(t, "", strings.Fields(args)...)
		log.WriteString("$ starling " + args + "\n" + r.out)
		if log.WriteString(r.err); r.code != 0 {
			log.WriteString("exit " + strconv.Itoa(r.code) + "\n")
		}
	}
	checkGolden(t, "buckets", log.String())
	var all []BucketResult
	r := starling(t, "", "bucket", "list", "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &all); err != nil || len(all) != 1 || all[0].Policy != "lww" || all[0].Modified.IsZero() {
		t.Errorf("%+v, %v", r, err)
	}
}
