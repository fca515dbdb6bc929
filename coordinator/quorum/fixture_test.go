package quorum

import (
	"errors"

	"github.com/starling-kv/starling/kv"
)

var errConnRefused = errors.New("connection refused")

var key = kv.Key{Bucket: "b", Name: "k"}
