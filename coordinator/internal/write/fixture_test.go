package write

import (
	"github.com/starling-kv/starling/kv"
)

var key = kv.Key{Bucket: "b", Name: "k"}
