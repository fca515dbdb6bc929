package unique

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/scan"
	"github.com/starling-kv/starling/internal/index"
	"github.com/starling-kv/starling/kv"
)

const maxNamedKeys = 10

// findOversized returns an error with the code [kv.CodeTaken] if a visible document exceeds the limits of an index. Such a document has
// no entries, so neither a search nor a home would find the duplicates of its values.
//
// It reads the whole bucket, because the replicas also count the skipped values that are expired or outdated.
func findOversized(ctx context.Context, node Node, d *index.Definition) error {
	request := scan.Request{
		List:   coordinator.List{Options: coordinator.Options{R: coordinator.All}, Bucket: d.Bucket, Detail: coordinator.DetailValues},
		Memory: onePage{}, TakeRate: func(n int) int { return n },
	}
	request.List.Timeout = callTimeout
	var names []string
	for more := true; more && len(names) < maxNamedKeys; more = request.List.After != "" {
		page, err := scan.Read(ctx, node, request, func(ctx context.Context, k *scan.Key) (string, error) { return nameIfOversized(ctx, d, k) })
		if err != nil {
			return err
		}
		names, request.List.After = append(names, slices.DeleteFunc(page.Keys, func(name string) bool { return name == "" })...), page.Next
	}
	if len(names) == 0 {
		return nil
	}
	return &kv.Error{
		Code: kv.CodeTaken, Outcome: kv.NotApplied,
		Message: fmt.Sprintf("index %s cannot be unique, because it cannot compare keys with over %d values or %d bytes in a value at %s, "+
			"such as %s: shorten those fields or delete the keys, and create the index again",
			d.Name, index.MaxEntries, index.MaxValueBytes, d.Pointer, strings.Join(names[:min(len(names), maxNamedKeys)], ", ")),
	}
}

// nameIfOversized returns the quoted name of a key that the index has to skip, and "" for any other key.
func nameIfOversized(ctx context.Context, d *index.Definition, k *scan.Key) (string, error) {
	if _, isIndexed := d.GroupOf(k.Name); !isIndexed {
		return "", nil
	}
	got, err := k.Get(ctx)
	for i := range got.Values {
		if _, refusal := d.Extract(got.Values[i].Data); refusal != nil {
			return strconv.Quote(k.Name), err
		}
	}
	return "", err
}

// onePage grants all memory that a page of a scan requests. The scan limits that, and a creator reads one page at a time.
type onePage struct{}

func (onePage) Reserve(int) error { return nil }
