// Package sampledata generates realistic values for benchmarks and tests.
package sampledata

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

var words = strings.Fields("red blue green black steel cotton wooden small large lamp chair table shirt cable phone case " +
	"garden kitchen north south river hill park lake station market bridge mill church school light heavy")

// AppendOrder appends a shop's order as JSON, which has 940 bytes on average. The same number always gives
// the same order.
func AppendOrder(b []byte, number int64) []byte {
	r := rand.New(rand.NewPCG(uint64(number), 1))
	word := func() string { return words[r.IntN(len(words))] }
	b = fmt.Appendf(b, `{"id":"%016x%016x","created_at":"2026-%02d-%02dT%02d:%02d:00Z","status":"paid",`,
		r.Uint64(), r.Uint64(), 1+r.IntN(12), 1+r.IntN(28), r.IntN(24), r.IntN(60))
	b = fmt.Appendf(b, `"customer":{"id":%d,"email":"%s.%s%d@example.com","locale":"en-US"},`, r.IntN(1e8), word(), word(), r.IntN(1e3))
	b = fmt.Appendf(b, `"shipping_address":{"street":"%d %s %s road","city":"%s%s","postal_code":"%05d"},"items":[`,
		r.IntN(1e3), word(), word(), word(), word(), r.IntN(1e5))
	for range 2 + r.IntN(7) {
		b = fmt.Appendf(b, `{"sku":"%08X","title":"%s %s %s","quantity":%d,"unit_price":%d.99,"currency":"EUR","gift_wrap":false},`,
			r.Uint32(), word(), word(), word(), 1+r.IntN(4), r.IntN(300))
	}
	return fmt.Appendf(b[:len(b)-1], `],"payment":{"method":"card","reference":"%016x%016x","captured":true}}`, r.Uint64(), r.Uint64())
}
