package api

import (
	"context"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
)

func acceptLinkCall(context.Context, bucket.LinkID, string, link.Method, []byte) ([]byte, error) {
	return link.Reply{}.Append(nil), nil
}
