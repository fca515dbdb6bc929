package lease

import (
	"github.com/starling-kv/starling/kv"
)

var cart = kv.Key{Bucket: "cart", Name: "ann"}
